package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/app"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/internal/version"
)

// TestRollingUpgrade upgrades a cluster at default settings from the commit in tests/baseline to this
// source, and back. Clients of both releases work throughout.
func TestRollingUpgrade(t *testing.T) {
	tier.Require(t, tier.Soak)
	old, current := buildBaseline(t), binary(t)
	at := localTable(t)
	at.id = initArbiter(t, old, "--arbiter", at.url())
	config := deployment(t, at)
	config.binaries = map[int]string{0: old, 1: old, 2: old, 3: old}
	d := startCluster(t, config)
	d.waitReady()

	var holders []*process
	var workers []*upgradeWorker
	var working sync.WaitGroup
	var stop atomic.Bool
	defer working.Wait()
	defer stop.Store(true)
	for i, path := range []string{old, current} {
		args := d.jobArgs(d.nodes, "echo started; exec sleep 900")
		holders = append(holders, startProcess(t, commandOf(t, path, args...)))
		holders[i].waitOutput("started", changeTimeout)
		w := &upgradeWorker{d: d, name: fmt.Sprint("worker", i), binary: path, dir: t.TempDir()}
		workers = append(workers, w)
		working.Go(func() {
			for !stop.Load() && w.step() {
			}
		})
	}
	progress := func() {
		for _, w := range workers {
			target := w.done.Load() + 3
			eventually(t, changeTimeout, w.name+" makes progress", func() bool { return w.done.Load() >= target })
		}
	}
	install := func(path string, nodes ...int) {
		for _, i := range nodes {
			d.binaries[i] = path
			if code := d.restart(i, changeTimeout); code != 0 {
				t.Fatalf("%s exited with code %d", d.nodes[i], code)
			}
			d.waitReady()
			d.waitHealthy(d.nodes[i] + " runs " + map[string]string{old: "the baseline", current: "this source"}[path])
			progress()
		}
	}

	progress()
	install(current, 0, 2)
	for _, w := range workers {
		if out, _ := w.command("", "status"); !strings.Contains(out, "baseline on n2, n4") {
			t.Errorf("%s: status does not show the mixed releases:\n%s", w.name, out)
		}
	}
	for _, mode := range []authority.Mode{authority.Fallback, authority.Raft} { // both releases use the shards
		if got := command(t, "authority", "failover", "--to", string(mode),
			"--admin-socket", d.socket(0)); got.code != 0 {
			t.Fatalf("failover to %s: %+v", mode, got)
		}
		progress()
	}
	install(current, 1)
	if maxLevelOf(t, old) == version.MaxLevel { // otherwise upgrading the last member rules out the way back
		install(current, 3)
		install(old, 3)
	}
	install(old, 0, 1, 2)

	stop.Store(true)
	working.Wait()
	workers[0].verify(current)
	workers[1].verify(old)
	for _, h := range holders {
		if h.exited() {
			t.Errorf("%s lost its lease: %s", h.args[1], h.out.String())
		}
	}
	d.checkAlive()
}

// buildBaseline returns the path of the baseline's binary. Its release is "baseline".
func buildBaseline(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	const script = `../../../../scripts/baseline >"$0/source.tar" && cd "$0" && tar -xf source.tar &&
		go build -buildvcs=false -ldflags "-X $(go list -m)/internal/version.Release=baseline" ./cmd/coordd`
	if out, err := exec.CommandContext(t.Context(), "sh", "-c", script, dir).CombinedOutput(); err != nil {
		t.Fatalf("build the baseline: %v\n%s", err, out)
	}
	return filepath.Join(dir, "coordd")
}

func maxLevelOf(t *testing.T, path string) uint32 {
	t.Helper()
	var v app.VersionView
	out, err := commandOf(t, path, "version", "-o", "json").Output()
	if err != nil || json.Unmarshal(out, &v) != nil || v.MaxLevel == 0 {
		t.Fatalf("coordd version: %v, %s", err, out)
	}
	return v.MaxLevel
}

// upgradeWorker runs numbered keys of one job. Each run adds its key to a checkpoint and to a file,
// and is followed by a message.
type upgradeWorker struct {
	d                 *cluster
	name, binary, dir string
	done              atomic.Int64 // completed keys
}

// command runs a subcommand with the flags for the cluster. args may override them.
func (w *upgradeWorker) command(input, subcommand string, args ...string) (string, error) {
	cmd := commandOf(w.d.t, w.binary, slices.Concat(strings.Fields(subcommand), w.d.client.flags(), args)...)
	var stderr strings.Builder
	cmd.Env = append(cmd.Env, "COORDD_ADDR="+w.d.all())
	cmd.Dir, cmd.Stdin, cmd.Stderr = w.dir, strings.NewReader(input), &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %s: %w\n%s%s", w.name, subcommand, err, out, &stderr)
	}
	return string(out), err
}

// run fails unless the restored checkpoint has the keys of all earlier runs.
func (w *upgradeWorker) run(key string) error {
	if err := os.RemoveAll(filepath.Join(w.dir, "state")); err != nil {
		return err
	}
	_, err := w.command("", "run", w.name, "--once", key, "--wait", "30s", "--checkpoint-dir", "state", "--",
		"sh", "-c", `touch keys state/keys && cmp keys state/keys && echo $0 | tee -a keys >>state/keys`, key)
	return err
}

func (w *upgradeWorker) step() bool {
	key := fmt.Sprint(w.done.Load())
	err := w.run(key)
	if err == nil {
		_, err = w.command(key+"\n", "topic publish", w.name)
	}
	if err != nil {
		w.d.t.Error(err)
		return false
	}
	w.done.Add(1)
	return true
}

// verify reads the worker's results with another binary.
func (w *upgradeWorker) verify(binary string) {
	t := w.d.t
	w.binary = binary
	t.Logf("%s: %d runs, checkpoints and messages", w.name, w.done.Load())
	var keys []string
	for i := range w.done.Load() {
		keys = append(keys, fmt.Sprint(i))
		if err := w.run(keys[i]); err != nil { // its record makes this do nothing
			t.Fatal(err)
		}
	}
	if err := w.run("last"); err != nil {
		t.Error(err)
	}
	ran, err := os.ReadFile(filepath.Join(w.dir, "keys"))
	if got := strings.Fields(string(ran)); !slices.Equal(got, append(keys, "last")) {
		t.Errorf("%s ran %v, %v; want each of %d keys once", w.name, got, err, len(keys)+1)
	}
	slices.Sort(keys)
	for i, addr := range w.d.addrs {
		out, err := w.command("", "topic tail", w.name, "--addr", addr)
		if got := slices.Sorted(strings.FieldsSeq(out)); err != nil || !slices.Equal(got, keys) {
			t.Errorf("%s has the messages %v, %v; want each of %d once", w.d.nodes[i], got, err, len(keys))
		}
	}
}
