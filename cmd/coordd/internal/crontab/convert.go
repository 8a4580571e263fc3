package crontab

import (
	"crypto/sha256"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
)

// decisions describe commands that are valid, but may not suit a job that runs at any one site.
var decisions = []struct {
	command *regexp.Regexp
	note    string
}{{
	programs(`flock|lockrun|setlock|run-one`),
	"this lock covers one machine; remove it, or merge the jobs that share it",
}, {
	regexp.MustCompile(`schedule:run|cron:run|cron\.php|cron event run|runcrons|drush\b.*\bcron\b`),
	`a slow task can make this dispatcher miss others; see "Run a dispatcher" in docs/guides/crontab.md`,
}, {
	programs(`run-parts|anacron|logrotate|certbot|systemctl|service|reboot|shutdown|apt|apt-get|yum|dnf|fstrim|` +
		`ntpdate|updatedb|tmpreaper|tmpwatch|journalctl|pkill|killall|docker \w+ prune|find .* (?:-delete|rm)`),
	"this will run on only one machine; if each machine needs it, leave it in cron",
}, {
	regexp.MustCompile(`[^&\\]&\s*(?:$|#)`),
	"the run lasts until its background processes end; for a service, use coordd run --elect",
}}

// Convert returns text with a name comment above each job that has none, and a TODO comment for each decision that the
// owner must make. It changes no line, and adds nothing to its own output. hostZone is the name of the local time zone.
func Convert(text, hostZone string) string {
	lines := parseLines(text)
	taken := map[string]bool{}
	for _, l := range lines {
		if len(l.words) > 0 {
			taken[l.words[0]] = true
		}
	}

	var out strings.Builder
	var named, needsZone bool
	for _, l := range lines {
		needsName := l.job.Schedule != "" && !named
		if needsName {
			out.WriteString(formatNotes(l.notes()...))
			fmt.Fprintf(&out, "# coordd: %s\n", proposeName(l.job, taken))
			needsZone = needsZone || !strings.HasPrefix(l.job.Schedule, "CRON_TZ=")
		} else if notes := formatNotes(l.notes()...); l.job.Schedule == "" && !strings.HasSuffix(out.String(), notes) {
			out.WriteString(notes)
		}

		out.WriteString(l.text)
		if l.kind != otherKind {
			named = l.kind == nameKind
		}
	}

	zoneNote := formatNotes("times are in UTC unless a zone is set here; for this host's, write CRON_TZ=" + hostZone)
	if needsZone && !strings.Contains(text, zoneNote) {
		return zoneNote + out.String()
	}
	return out.String()
}

func (l *line) notes() (notes []string) {
	if l.err != nil && l.kind != nameKind { // a name's error may have a line number, which the notes would change
		notes = append(notes, l.err.Error())
	}
	notes = append(notes, l.warnings...)

	for _, d := range decisions {
		if d.command.MatchString(l.job.Command) {
			notes = append(notes, d.note)
		}
	}
	return notes
}

func formatNotes(notes ...string) string {
	var text strings.Builder
	for _, note := range notes {
		fmt.Fprintf(&text, "# TODO: %s\n", note)
	}
	return text.String()
}

// proposeName adds a new name to taken. A hash of the line keeps it independent of the other lines, and apart from
// the names in other crontabs, with which it would share a lease.
func proposeName(job Job, taken map[string]bool) string {
	sum := sha256.Sum256([]byte(job.Schedule + "\n" + job.Command + "\n" + job.Input))
	base := fmt.Sprintf("%s-%x", programName(job.Command), sum[:2])

	name := base
	for n := 2; taken[name]; n++ {
		name = fmt.Sprintf("%s-%d", base, n)
	}
	taken[name] = true
	return name
}

var (
	// preamble matches the parts of a command that only prepare for its work.
	preamble = regexp.MustCompile(`\w+=(?:` + quoted + `|[^\s;])*|\d?>+&?\s*\S+|sudo -u \S+|` +
		`(?:^|[\s;&|('"])(?:cd|\.|source|set|sleep|test|\[\[?|command -v)\s[^;&|]*`)
	// launcher matches programs that run the one that their arguments name.
	launcher = regexp.MustCompile(`^(?:(?:ba|da|z)?sh|(?:php|python|perl|ruby)[\d.]*|node|java|env|exec|export|if|` +
		`then|nice|ionice|nohup|timeout|flock|ch?ronic|sudo|bundle|npm|run|rake|artisan|console|manage)$`)
	commandWord  = regexp.MustCompile(`[^\s;&|()'"]+`)
	notProgram   = regexp.MustCompile(`^[-\d$]|\.(?:lock|lck|pid)$`)
	scriptSuffix = regexp.MustCompile(`\.(?:sh|bash|py|php|pl|rb|js|jar)$`)
	nameWord     = regexp.MustCompile(`[a-z\d]+`)
)

// programName names what a command runs. It leaves out that program's arguments, which may be secret.
func programName(command string) string {
	for _, word := range commandWord.FindAllString(preamble.ReplaceAllString(command, " "), -1) {
		word = scriptSuffix.ReplaceAllString(path.Base(word), "")
		if launcher.MatchString(word) || notProgram.MatchString(word) || slices.Contains(commonUsers, word) {
			continue
		}

		if parts := nameWord.FindAllString(strings.ToLower(fmt.Sprintf("%.40s", word)), -1); parts != nil {
			return strings.Join(parts, "-")
		}
	}
	return "job"
}
