package crontab

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// pathWith returns a line that sets PATH to a directory with only these programs.
func pathWith(t *testing.T, names ...string) string {
	t.Helper()
	dir := t.TempDir()
	for _, name := range names {
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return "PATH=" + dir + "\n"
}

func TestWarnings(t *testing.T) {
	path := pathWith(t, "work", "daemon", "docker") // daemon is also a user
	for line, want := range map[string]string{
		`@daily work $(date +\%F)`:                "",
		"@daily cd /srv/su && ./sudoku /etc/ssh":  "",
		"@daily A=b work":                         "",
		"@daily daemon --once":                    "",
		"@daily docker image prune":               "",
		"@daily work $(date +%F)":                 "percent sign",
		"@daily work --limit 90%":                 "percent sign",
		"@daily deploy test -d / && work || true": "user field",
		"@daily daemon /bin/sh a":                 "user field",
		"@daily -n work":                          "not in PATH",
		`@daily work \`:                           "join the lines",
		"@daily /usr/bin/sudo -u app work":        "another user",
		"@daily cd /;su app -c work":              "another user",
		"@daily work | runuser -u app work":       "another user",
		"@daily docker compose -f a exec db work": "elsewhere",
		"RANDOM_DELAY=5\n@daily work":             "no effect",
		"PATH=$PATH:/opt\n@daily ./work":          "not expanded",
	} {
		warnings, problems := Parse("f", path+"# coordd: a\n"+line, func(Job) error { return nil })
		got := strings.Join(warnings, "\n")

		ok := got == ""
		if want != "" {
			ok = len(warnings) == 1 && strings.HasPrefix(got, "f:3: ") && strings.Contains(got, want)
		}
		if !ok || problems != nil {
			t.Errorf("%q: got %q and %v, want %q", line, got, problems, want)
		}
	}
}
