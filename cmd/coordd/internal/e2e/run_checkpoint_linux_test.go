package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
	"github.com/coordd/coordd/internal/testing/ports"
)

// counterScript resumes counting from directory $1. It writes each number to file a, then to file
// b, and prints it. After $2 numbers it exits with code $3.
const counterScript = `cd "$1" || exit 9
n=$(cat a 2>/dev/null || echo 0)
m=$(cat b 2>/dev/null || echo 0)
echo "from $n $m"
end=$((n + $2))
while [ "$n" -lt "$end" ]; do
	n=$((n + 1))
	echo "$n" > a.tmp && mv a.tmp a
	echo "$n" > b.tmp && mv b.tmp b
	echo "$n"
	sleep 0.05
done
exit "$3"`

func startCounter(t *testing.T, addr, lease, dir string, more, code int, flags ...string) *wrapper {
	t.Helper()
	args := append([]string{lease, "--ttl", "3s", "--checkpoint-dir", dir}, flags...)
	return startRun(t, addr, append(args, "--", "sh", "-c", counterScript, "sh", dir, strconv.Itoa(more),
		strconv.Itoa(code))...)
}

// resumedFrom returns the counter's starting value. In a consistent snapshot, b is at most one
// behind a.
func (h *wrapper) resumedFrom() (n int) {
	h.t.Helper()
	var m int
	line := h.line()
	if _, err := fmt.Sscanf(line, "from %d %d", &n, &m); err != nil {
		h.t.Fatalf("command printed %q: %v", line, err)
	}
	if n != m && n != m+1 {
		h.t.Errorf("restored inconsistent state a=%d, b=%d", n, m)
	}
	return n
}

func TestRunCheckpoint(t *testing.T) {
	integration(t, heavy)
	addr := devCluster(t)
	for name, f := range map[string]func(*testing.T, string){
		"resumes":        testCheckpointResumes,
		"elect":          testCheckpointElect,
		"final save":     testCheckpointEnd,
		"emptied":        testCheckpointEmptied,
		"never saved":    testCheckpointNeverSaved,
		"odd":            testCheckpointSpecialFiles,
		"too large":      testCheckpointTooLarge,
		"replaced":       testCheckpointReplaced,
		"malformed":      testCheckpointMalformed,
		"drop":           testCheckpointDropFindsAProof,
		"in use":         testCheckpointInUse,
		"restore killed": testCheckpointRestoreKilled,
		"signaled":       testCheckpointSignaled,
		"another code":   testCheckpointOtherCode,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f(t, addr)
		})
	}
}

// After coordd run is killed, a run in a new directory resumes from nearly the last value.
func testCheckpointResumes(t *testing.T, addr string) {
	last := 0
	for round := range 3 {
		h := startCounter(t, addr, "goes-on", filepath.Join(t.TempDir(), "state"), 1000000, 0, "--wait", "1m")
		begin := h.resumedFrom()
		if begin > last || round > 0 && begin < last-40 {
			t.Errorf("round %d resumed from %d, want slightly below %d", round, begin, last)
		}
		for last = begin; last < begin+30; {
			n, err := strconv.Atoi(h.line())
			if err != nil {
				t.Fatal(err)
			}
			last = n
		}
		h.signal(unix.SIGKILL)
		h.code()
		for rest, _ := h.out.ReadString('\n'); rest != ""; rest, _ = h.out.ReadString('\n') {
			last, _ = strconv.Atoi(strings.TrimSpace(rest)) // until the supervisor kills the command
		}
	}
}

// Each term restores the state of the previous one.
func testCheckpointElect(t *testing.T, addr string) {
	h := startCounter(t, addr, "elect", filepath.Join(t.TempDir(), "state"), 3, 0, "--elect")
	for want := 0; want < 9; want += 3 {
		if got := h.resumedFrom(); got != want {
			t.Errorf("term resumed from %d, want %d", got, want)
		}
		for range 3 {
			h.line()
		}
	}
	h.signal(unix.SIGTERM)
	h.code()
}

// The final state is saved before the release, whatever the exit code.
func testCheckpointEnd(t *testing.T, addr string) {
	for i, want := range []int{0, 5, 10} {
		h := startCounter(t, addr, "at-the-end", filepath.Join(t.TempDir(), "state"), 5, i)
		if got := h.resumedFrom(); got != want {
			t.Errorf("resumed from %d, want %d", got, want)
		}
		if got := h.code(); got != i {
			t.Errorf("got code %d, want the command's, %d", got, i)
		}
	}
	dir := filepath.Join(t.TempDir(), "state")
	got := command(t, "run", "--addr", addr, "--checkpoint-dir", dir,
		"at-the-end", "--", "sh", "-c", `cd "$1"; chmod 750 a; (sleep 0.3; echo late > late) &`, "sh", dir)
	if got != (result{}) {
		t.Errorf("got %+v, want success without output", got)
	}
	dir = filepath.Join(t.TempDir(), "state")
	got = command(t, "run", "--addr", addr, "--checkpoint-dir", dir,
		"at-the-end", "--", "sh", "-c", `cd "$1"; cat a b late; stat -c %a a`, "sh", dir)
	if got.code != 0 || got.stdout != "15\n15\nlate\n750\n" {
		t.Errorf("got %+v, want the files of the command and its child", got)
	}
}

// An emptied directory and a deleted checkpoint both restore as empty.
func testCheckpointEmptied(t *testing.T, addr string) {
	dir := filepath.Join(t.TempDir(), "state")
	run := func(script string) result {
		t.Helper()
		return command(t, "run", "--addr", addr, "--checkpoint-dir", dir,
			"--checkpoint-key", "k", "emptied", "--", "sh", "-c", script, "sh", dir)
	}
	for i, script := range []string{`echo 1 > "$1/a"`, `rm "$1/a"`, `[ ! -e "$1/a" ]`} {
		if got := run(script); got != (result{}) {
			t.Errorf("run %d: got %+v, want success without output", i, got)
		}
		if i == 1 { // as on another machine
			dir = filepath.Join(t.TempDir(), "state")
		}
	}
	run(`echo 1 > "$1/a"`)
	if got := command(t, "checkpoint", "delete", "--addr", addr, "emptied", "--name", "k"); got.code != 0 {
		t.Fatalf("got %+v, want it deleted", got)
	}
	if got := run(`[ ! -e "$1/a" ]`); got.code != 0 { // prints a backup notice if the tombstone is already compacted
		t.Errorf("deleted: got %+v, want an empty directory", got)
	}
}

// Unsaved files are backed up before a restore.
func testCheckpointNeverSaved(t *testing.T, addr string) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "mine"), []byte("mine"), 0o600); err != nil {
		t.Fatal(err)
	}
	got := command(t, "run", "--addr", addr, "--checkpoint-dir", dir,
		"never-saved", "--", "sh", "-c", `ls "$1"; echo $COORDD_FENCING_TOKEN`, "sh", dir)
	kept := filepath.Join(dir, ".before-"+strings.TrimSpace(got.stdout))
	if text, err := os.ReadFile(filepath.Join(kept, "mine")); err != nil || string(text) != "mine" || got.code != 0 ||
		!strings.Contains(got.stderr, kept) {
		t.Errorf("got %+v and %q, %v, want an empty directory and the backup's path", got, text, err)
	}
}

// Special files are rejected both before and after the acquire.
func testCheckpointSpecialFiles(t *testing.T, addr string) {
	dir := t.TempDir()
	if err := os.Symlink("/etc/passwd", filepath.Join(dir, "link")); err != nil {
		t.Fatal(err)
	}
	got := command(t, "run", "--addr", nowhere, "--checkpoint-dir", dir, "odd", "true")
	if got.code != cli.ExitUsage || !strings.Contains(got.stderr, "link is a symbolic link") {
		t.Errorf("got %+v, want code %d and the link's name", got, cli.ExitUsage)
	}
	if err := os.Remove(filepath.Join(dir, "link")); err != nil {
		t.Fatal(err)
	}
	file, held := untilRemoved(t)
	holder := startRun(t, addr, append([]string{"odd"}, held...)...)
	holder.line()
	h := startRun(t, addr, "--wait", "1m", "--checkpoint-dir", dir, "odd", "touch", filepath.Join(dir, "ran"))
	eventually(t, 20*time.Second, "it waits", func() bool {
		return strings.Contains(h.stderr.String(), "waiting for lease")
	})
	if err := unix.Mkfifo(filepath.Join(dir, "pipe"), 0o600); err != nil {
		t.Fatal(err)
	}
	os.Remove(file)
	if got := h.code(); got != cli.ExitUsage || !strings.Contains(h.stderr.String(), "pipe is a named pipe") {
		t.Errorf("got code %d, want %d and the pipe's name", got, cli.ExitUsage)
	}
	if _, err := os.Stat(filepath.Join(dir, "ran")); err == nil {
		t.Error("the command was started")
	}
	if leaseStatus(t, addr, "odd").Held {
		t.Error("the lease is still held")
	}
}

// An oversized directory is reported once and saved when it fits again. At exit it causes code 74.
func testCheckpointTooLarge(t *testing.T, addr string) {
	dir := filepath.Join(t.TempDir(), "state")
	h := startRun(
		t,
		addr,
		"--checkpoint-dir",
		dir,
		"too-large",
		"--",
		"sh",
		"-c",
		`cd "$1"; head -c 2000000 /dev/zero > big.tmp; mv big.tmp big; echo large; while [ ! -e .go ]; do sleep 0.05; done; echo 1 > big.tmp; mv big.tmp big; echo small; sleep 300`,
		"sh",
		dir,
	)
	h.line()
	eventually(t, 20*time.Second, "the size is reported", func() bool {
		return strings.Contains(h.stderr.String(), "larger than 1048576 bytes")
	})
	if err := os.WriteFile(filepath.Join(dir, ".go"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	h.line()
	eventually(t, 20*time.Second, "it is saved", func() bool {
		return strings.Contains(h.stderr.String(), "is saved again")
	})
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 128+15 || strings.Count(h.stderr.String(), "larger than 1048576 bytes") != 1 {
		t.Errorf("got code %d, want %d and one warning", got, 128+15)
	}
	got := command(t, "run", "--addr", addr, "--checkpoint-dir", dir,
		"too-large", "--", "sh", "-c", `cat "$1/big"; head -c 2000000 /dev/zero > "$1/big"`, "sh", dir)
	if got.code != cli.ExitUnsaved || got.stdout != "1\n" ||
		!strings.Contains(got.stderr, "final state of "+dir+" is not saved") {
		t.Errorf("got %+v, want code %d and a message", got, cli.ExitUnsaved)
	}
}

// A directory that the command replaced is not saved as empty. The command moves it away in one step,
// because a save during rm -r would rightly record the deleted files.
func testCheckpointReplaced(t *testing.T, addr string) {
	dir := filepath.Join(t.TempDir(), "state")
	if got := startCounter(t, addr, "replaced", dir, 2, 0).code(); got != 0 {
		t.Fatalf("got code %d", got)
	}
	got := command(t, "run", "--addr", addr, "--checkpoint-dir", dir,
		"replaced", "--", "sh", "-c", `mv "$1" "$1.old"; mkdir "$1"`, "sh", dir)
	if got.code != cli.ExitUnsaved || !strings.Contains(got.stderr, "another directory") {
		t.Errorf("got %+v, want code %d and the cause", got, cli.ExitUnsaved)
	}
	h := startCounter(t, addr, "replaced", dir, 1, 0)
	if got := h.resumedFrom(); got != 2 {
		t.Errorf("resumed from %d, want 2", got)
	}
	h.code()
}

// --drop uses the proof of a job that holds the lease, and otherwise acquires the lease.
func testCheckpointDropFindsAProof(t *testing.T, addr string) {
	inJob := func(lease string) []string { return []string{"run", "--addr", addr, lease, "--", binary(t)} }
	var puts [2]statecmd.CheckpointView
	for i := range puts {
		got := command(t,
			append(inJob("drop"), "checkpoint", "put", "drop", tempFile(t, "37"), "--confirm", "all", "-o", "json")...)
		if err := json.Unmarshal([]byte(got.stdout), &puts[i]); err != nil {
			t.Fatalf("got %+v, want it put", got)
		}
	}
	for _, prefix := range [][]string{inJob("drop"), inJob("another lease"), nil} {
		if got := command(t, append(prefix, "checkpoint", "resolve", "drop", "--drop", puts[0].Winner.Version,
			"--addr", addr)...); got.code != 0 {
			t.Errorf("under %q: got %+v, want success", prefix, got)
		}
	}
}

// A malformed checkpoint is not unpacked.
func testCheckpointMalformed(t *testing.T, addr string) {
	dir := t.TempDir()
	forged := filepath.Join(t.TempDir(), "forged")
	if err := os.WriteFile(forged, []byte("\x01\x01\x04../x\x00\x01y"), 0o600); err != nil {
		t.Fatal(err)
	}
	got := command(t, "run", "--addr", addr, "malformed", "--", binary(t), "checkpoint", "put", "malformed", forged,
		"--name", "dir", "--addr", addr)
	if got.code != 0 {
		t.Fatalf("got %+v, want it put", got)
	}
	got = command(t, "run", "--addr", addr, "--checkpoint-dir", dir, "malformed", "--", "true")
	if got.code != cli.ExitInternal || !strings.Contains(got.stderr, "../x") || strings.Count(got.stderr, "\n") != 1 {
		t.Errorf("got %+v, want code %d and the invalid name", got, cli.ExitInternal)
	}
	if all, _ := os.ReadDir(dir); len(all) > 0 {
		t.Errorf("%v was written", all)
	}
}

// Two runs cannot share a directory.
func testCheckpointInUse(t *testing.T, addr string) {
	dir := t.TempDir()
	h := startCounter(t, addr, "in-use", dir, 1000000, 0)
	h.resumedFrom()
	got := command(t, "run", "--addr", addr, "--checkpoint-dir", dir, "--restore-wait", "300ms", "another", "true")
	if got.code != cli.ExitUnavailable || !strings.Contains(got.stderr, "in use by another process") {
		t.Errorf("got %+v, want code %d for a directory in use", got, cli.ExitUnavailable)
	}
	h.signal(unix.SIGTERM)
	h.code()
}

// A killed restore leaves files of two versions. The next run restores again before its command
// starts.
func testCheckpointRestoreKilled(t *testing.T, addr string) {
	run := func(dir, script string) result {
		t.Helper()
		got := command(t, "run", "--addr", addr, "--wait", "1m", "--ttl", "3s", "--checkpoint-dir", dir,
			"cut-off", "--", "sh", "-c", script, "sh", dir)
		if got.code != 0 {
			t.Fatalf("%q: got %+v", script, got)
		}
		return got
	}
	saves := func(dir string, number int) { // many files, to slow the restore down
		t.Helper()
		run(dir, fmt.Sprintf(`cd "$1"; for i in $(seq 100 349); do echo %d > $i; done`, number))
	}
	dir := filepath.Join(t.TempDir(), "state")
	saves(dir, 1)
	number := 2
	for ; ; number++ {
		saves(filepath.Join(t.TempDir(), "state"), number) // as on another machine
		begun := watchRename(t, dir, "100")
		h := startRun(t, addr, "--wait", "1m", "--ttl", "3s", "--checkpoint-dir", dir,
			"cut-off", "--", "echo", "started")
		begun()
		h.signal(unix.SIGKILL)
		h.code()
		versions, sentinel := countVersions(t, dir)
		if versions == 2 && sentinel {
			if line := h.line(); line != "" {
				t.Errorf("the command started and printed %q", line)
			}
			break
		}
		if number == 10 {
			t.Fatalf("never killed during the restore: %d versions, sentinel %t", versions, sentinel)
		}
	}
	if got := run(dir, `cat "$1"/* | sort -u`); got.stdout != fmt.Sprintln(number) {
		t.Errorf("the next command sees %q, want only %d", got.stdout, number)
	}
	left, err := filepath.Glob(filepath.Join(dir, ".coordd-[ra]*"))
	before, _ := filepath.Glob(filepath.Join(dir, ".before-*"))
	if err != nil || len(left)+len(before) > 0 {
		t.Errorf("%v and %v are left", left, before)
	}
}

// watchRename returns a function that waits until a file in the directory is renamed to name.
func watchRename(t *testing.T, dir, name string) (wait func()) {
	t.Helper()
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		t.Fatal(err)
	}
	watch := os.NewFile(uintptr(fd), "inotify")
	t.Cleanup(func() { watch.Close() })
	if _, err := unix.InotifyAddWatch(fd, dir, unix.IN_MOVED_TO); err != nil {
		t.Fatal(err)
	}
	if err := watch.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	return func() {
		t.Helper()
		events := make([]byte, 4096)
		for n := 0; !bytes.Contains(events[:n], []byte("\x00"+name+"\x00")); {
			if n, err = watch.Read(events); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// countVersions returns the number of distinct file contents, and whether the restore sentinel
// exists.
func countVersions(t *testing.T, dir string) (n int, sentinel bool) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "[0-9]*"))
	if err != nil {
		t.Fatal(err)
	}
	seen := map[string]bool{}
	for _, name := range files {
		content, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		seen[string(content)] = true
	}
	_, err = os.Lstat(filepath.Join(dir, ".coordd-restoring"))
	return len(seen), err == nil
}

// A signal interrupts a restore and releases the lease.
func testCheckpointSignaled(t *testing.T, addr string) {
	dir := t.TempDir()
	first := startCounter(t, addr, "signaled", dir, 1000000, 0)
	first.resumedFrom()
	h := startRun(t, addr, "--checkpoint-dir", dir, "--restore-wait", "1h", "signaled-2", "true")
	eventually(t, 20*time.Second, "it has the lease", func() bool { return leaseStatus(t, addr, "signaled-2").Held })
	h.signal(unix.SIGTERM)
	if got := h.code(); got != 128+15 || leaseStatus(t, addr, "signaled-2").Held {
		t.Errorf("got code %d, want %d and the lease free", got, 128+15)
	}
	first.signal(unix.SIGTERM)
	first.code()
}

// A failed save is reported without replacing the command's exit code.
func testCheckpointOtherCode(t *testing.T, addr string) {
	dir := filepath.Join(t.TempDir(), "state")
	got := command(t, "run", "--addr", addr, "-q", "--checkpoint-dir", dir,
		"other-code", "--", "sh", "-c", `mkdir "$1/x"; exit 3`, "sh", dir)
	if got.code != 3 || !strings.Contains(got.stderr, "x is a directory") {
		t.Errorf("got %+v, want code 3 and why it is not saved", got)
	}
}

// The failed save is reported along with the lost lease. The next run leaves the files alone until
// it can read the checkpoint.
func TestRunCheckpointLosesCluster(t *testing.T) {
	integration(t, light)
	addr := ports.Loopback(freePorts(t, devSize))
	dev := launch(t, "dev", "--listen", addr)
	dev.waitOutput("in two other terminals", 30*time.Second)
	dir := filepath.Join(t.TempDir(), "state")
	h := startCounter(t, addr, "lost", dir, 1000000, 0)
	h.resumedFrom()
	h.line()
	dev.signal(unix.SIGKILL)
	if got := h.code(); got != cli.ExitLost {
		t.Errorf("got code %d, want %d", got, cli.ExitLost)
	}
	if got := h.stderr.String(); strings.Count(got, "final state of "+dir+" is not saved") != 1 ||
		!strings.Contains(got, "lease lost") {
		t.Errorf("got %q, want one line about the failed save", got)
	}
	left, err := os.ReadFile(filepath.Join(dir, "a"))
	if err != nil || len(left) == 0 {
		t.Errorf("got %q, %v, want the command's file", left, err)
	}
	if got := command(t, "run", "--addr", addr, "--timeout", "500ms", "--checkpoint-dir", dir,
		"lost", "true"); got.code != cli.ExitUnavailable {
		t.Errorf("got %+v, want code %d", got, cli.ExitUnavailable)
	}
	if again, err := os.ReadFile(filepath.Join(dir, "a")); err != nil || string(again) != string(left) {
		t.Errorf("got %q, %v, want %q still", again, err, left)
	}
}
