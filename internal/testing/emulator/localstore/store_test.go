package localstore

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

var (
	absent = &Store{Name: "Absent", Start: func() (*Process, error) {
		_, err := Dependency("absent/program")
		return nil, err
	}}
	present = &Store{Name: "Present", Start: func() (*Process, error) {
		return Launch(Program{
			Command: shell("echo listening at $$; exec sleep 60"), Ready: AddressAfter("listening at "),
		})
	}}
)

func TestAddressSkipsOrFailsByTier(t *testing.T) {
	for _, tt := range []struct{ role, stores, want, hint string }{
		{"missing", "", "--- SKIP", "COORDD_TIER"},
		{"missing", "integration", "--- FAIL", "make deps"},
		{"present", "", "--- SKIP", "COORDD_TIER"},
		{"present", "integration", "--- PASS", ""},
		{"unmanaged", "integration", "--- FAIL", "cannot start Present"},
	} {
		t.Run(tt.role+","+tt.stores, func(t *testing.T) {
			t.Parallel() // a race-enabled process takes a second to exit
			cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestHelperProcess$", "-test.v")
			cmd.Env = append(os.Environ(), envRole+"="+tt.role, envDepsDir+"="+t.TempDir(), "COORDD_TIER="+tt.stores)
			out, err := cmd.CombinedOutput()
			if (err != nil) != (tt.want == "--- FAIL") || !strings.Contains(string(out), tt.want) ||
				!strings.Contains(string(out), tt.hint) {
				t.Errorf("got %v, want %s and %q:\n%s", err, tt.want, tt.hint, out)
			}
		})
	}
}

// TestHelperProcess runs as a subprocess of TestAddressSkipsOrFailsByTier.
func TestHelperProcess(t *testing.T) {
	switch os.Getenv(envRole) {
	case "missing":
		absent.Address(t)
	case "present", "unmanaged":
		if first, again := present.Address(t), present.Address(t); first == "" || first != again {
			t.Errorf("got %q and then %q, want one server", first, again)
		}
	}
}

type runFunc func() int

func (r runFunc) Run() int { return r() }

func TestMainStopsStartedStores(t *testing.T) {
	var stopped []string
	store := func(name string) *Store {
		return &Store{Name: name, Start: func() (*Process, error) {
			p, err := present.Start()
			if err == nil {
				p.OnStop = func() { stopped = append(stopped, name) }
			}
			return p, err
		}}
	}
	a, b, unused := store("a"), store("b"), store("unused")
	code := Main(Main(runFunc(func() int {
		for _, s := range []*Store{a, b} {
			if s.process, s.err = s.Start(); s.err != nil { // Address would skip in the fast tier
				t.Error(s.err)
			}
		}
		return 7
	}), a, unused), b).Run()
	if got := strings.Join(stopped, " "); code != 7 || got != "a b" {
		t.Errorf("got code %d, stopped %q; want 7, a and b", code, got)
	}
}

func TestLookPathPrefersLatestVersion(t *testing.T) {
	const name = "a-program-of-this-test"
	base := t.TempDir()
	if got, err := LookPath(name, base+"/*/bin"); err == nil {
		t.Fatalf("got %s, want an error", got)
	}
	for _, version := range []string{"15", "17", "16"} {
		if err := os.MkdirAll(base+"/"+version+"/bin", 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(base+"/"+version+"/bin/"+name, nil, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := LookPath(name, base+"/none", base+"/*/bin"); err != nil || got != base+"/17/bin/"+name {
		t.Errorf("got %s, %v, want version 17", got, err)
	}
}
