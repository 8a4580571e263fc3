package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
	"github.com/coordd/coordd/internal/testing/tier"
)

// comparedCrontab has jobs that each append what they see to a file in their working directory.
const comparedCrontab = `PLAIN = two  words # no comment
QUOTED=" a 'b'"
EMPTY=""
LITERAL=$HOME/~\%
* * * * * env | grep -v ^COORDD_ | sort >>environment
* * * * * pwd >>directory
* * * * * echo $0 $- $# >>shell
* * * * * umask >>umask
* * * * * exec grep -E '^Sig(Blk|Ign)' /proc/self/status >>signals
* * * * * ls /proc/self/fd >>descriptors
* * * * * (tty; wc -c) >>no-input
* * * * * cat >>input%one%%100\% a\b c\\d \\%last
* * * * * printf '<\%s>' 'a  b' "$QUOTED" \; '\n' '\\' '\\\%' ~ >>quoting # comment
* * * * * echo ran >>failure; exit 1
* * * * * (sleep 12; echo finished >>background) &
SHELL=/bin/bash
PATH=/bin:/opt
* * * * * echo $0 $PATH {1..3} >>bash
`

// isolateCron hides this machine's crontabs and settings, and makes the working directory root's home.
const isolateCron = `set -e
mount --bind . /mnt
for dir in /etc /run /var/spool; do mount -t tmpfs none $dir; done
echo root:x:0:0::/mnt:/bin/sh >/etc/passwd
mkdir /etc/pam.d /etc/cron.d
printf '%s required pam_permit.so\n' auth account session >/etc/pam.d/cron
install -D -m 600 crontab /var/spool/cron/crontabs/root
umask 022
`

func TestCrontabBehavesAsUnderDebianCron(t *testing.T) {
	tier.Require(t, tier.Integration)
	if _, err := os.Stat("/etc/debian_version"); err != nil || exec.Command("unshare", "-mpf", "true").Run() != nil {
		t.Skip("this test needs Debian, and the right to create namespaces")
	}
	cron, err := localstore.Dependency("cron/usr/sbin/cron")
	noError(t, err)
	t.Parallel() // outside the pools, because it is idle for up to a minute
	coordd := binary(t)
	addr := devCluster(t)

	// Each job has one time, so any second run is a retry. Both daemons must start before it.
	due := time.Now().Add(70 * time.Second).Truncate(time.Minute)
	text := strings.ReplaceAll(comparedCrontab, "* * * * *", due.UTC().Format("4")+" * * * *")
	converted := inProcess(t, "cron", "--convert", "--file", tempFile(t, text)).stdout

	_, cronHome := startIsolated(t, text, `exec "$0" -f`, cron)
	// As in coordd-cron@.service, the directory is HOME and SIGPIPE is ignored. Jobs inherit the variables.
	scheduler, coorddHome := startIsolated(t, converted, `cd /mnt; trap '' PIPE
		exec env -i HOME=/mnt LOGNAME=root PATH=/usr/bin:/bin "$0" cron --file crontab --retry-delay 1s --addr `+addr,
		coordd)
	scheduler.waitOutput("loaded crontab", changeTimeout)

	// The background job ends last, and well after any retry would have started.
	names := []string{"background"}
	for _, m := range regexp.MustCompile(`>>([a-z-]+)`).FindAllStringSubmatch(text, -1) {
		names = append(names, m[1])
	}

	for _, name := range names {
		var got, want []byte
		eventually(t, time.Until(due)+2*changeTimeout, "both daemons write "+name, func() bool {
			want, _ = os.ReadFile(filepath.Join(cronHome, name))
			got, _ = os.ReadFile(filepath.Join(coorddHome, name))
			return len(got) > 0 && len(want) > 0
		})
		if string(got) != string(want) {
			t.Errorf("%s: got %q, but under cron %q", name, got, want)
		}
	}
}

// startIsolated runs a script, with program as $0, in namespaces that end with the test.
func startIsolated(t *testing.T, crontab, script, program string) (_ *process, home string) {
	home = t.TempDir()
	noError(t, os.WriteFile(filepath.Join(home, "crontab"), []byte(crontab), 0o600))

	cmd := exec.Command("unshare", "-mpf", "--mount-proc", "--kill-child", "sh", "-c", isolateCron+script, program)
	cmd.Dir = home
	cmd.Env = []string{"PATH=/usr/bin:/bin"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return startProcess(t, cmd), home
}
