package crontab

import (
	"slices"
	"strings"
	"testing"
)

func TestProgramName(t *testing.T) {
	for command, want := range map[string]string{
		"/opt/Nightly_Backup.sh secret >>log 2>&1":              "nightly-backup",
		"cd /srv && php8.2 artisan schedule:run":                "schedule-run",
		"PASSWORD='a secret' nice -n 5 pg_dump shop | gzip":     "pg-dump",
		"root test -x /bin/a && flock -n /run/a.lock $HOME/foo": "foo",
		"/bin/bash -lc '. env/activate; python3 -m shop.bill'":  "shop-bill",
		"$TASK >/dev/null": "job",
	} {
		if got := programName(command); got != want {
			t.Errorf("%q: got %q, want %q", command, got, want)
		}
	}
}

func TestProposedNamesAreUniqueAndStable(t *testing.T) {
	const line = "@daily ./bill eu\n"
	alone := Convert(line, "UTC")
	want := parse(t, alone)[0].Name

	if got := parse(t, Convert("@daily ./bill us\n@hourly ./bill eu\n"+line+line, "UTC"))[2].Name; got != want {
		t.Errorf("among other jobs: got %q, want %q", got, want)
	}
	if got := parse(t, Convert(line+alone, "UTC"))[0].Name; got != want+"-2" {
		t.Errorf("above a job with that name: got %q, want %s-2", got, want)
	}
}

func TestConvertNotesDecisions(t *testing.T) {
	for text, want := range map[string]string{
		"MAILTO=ops":                       "--on-failure",
		"@reboot ./serve":                  "--elect",
		"@daily root ./bill":               "user field",
		"@daily ./bill 5%":                 "percent sign",
		"@daily /bin/flock a ./bill":       "lock covers one machine",
		"* * * * * ./artisan schedule:run": "dispatcher",
		"@daily /usr/sbin/logrotate a":     "leave it in cron",
		"@daily ./bill &":                  "background",
		"CRON_TZ=\n@daily ./bill 2>&1":     "CRON_TZ=Asia/Tokyo",
	} {
		got := Convert("CRON_TZ=UTC\n"+text, "Asia/Tokyo")
		if strings.Count(got, "# TODO: ") != 1 || !strings.Contains(got, want) {
			t.Errorf("got %q, want one note with %q", got, want)
		}
	}
}

func FuzzConvert(f *testing.F) {
	f.Add("\ufeffMAILTO=a\r\n@reboot a\n@reboot a\n\n# old\n0 2 * * * root flock a b%c\nnonsense\n@daily a &")
	f.Add("@daily a\n# coordd: a\nRANDOM_DELAY=1\n@daily sudo a\n# coordd: a\n@reboot a\n# coordd:")

	f.Fuzz(func(t *testing.T, text string) {
		once := Convert(text, "UTC")
		if twice := Convert(once, "UTC"); twice != once {
			t.Errorf("a second conversion changed %q to %q", once, twice)
		}

		rest := slices.Collect(strings.Lines(strings.TrimLeft(text, "\ufeff")))
		for line := range strings.Lines(once) {
			if len(rest) > 0 && line == rest[0] {
				rest = rest[1:]
			} else if line[0] != '#' {
				t.Errorf("added %q, which is not a comment", line)
			}
		}
		if len(rest) > 0 {
			t.Errorf("lost %q", rest)
		}
	})
}
