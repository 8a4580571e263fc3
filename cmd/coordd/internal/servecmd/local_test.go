package servecmd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
)

func TestFindLocalMember(t *testing.T) {
	dataDir := func(hasArbiter bool) string {
		path, self := t.TempDir(), identity.New("n1")
		self.Cluster, self.Group, self.ProofKey, self.HasArbiter = leases.ID{1}, leases.ID{2}, [32]byte{3}, hasArbiter
		dir, err := identity.Open(path, self.Name)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { dir.Close() }) // a running member holds the lock
		if err := dir.Save(self); err != nil {
			t.Fatal(err)
		}
		return path
	}
	used, file := dataDir(true), filepath.Join(t.TempDir(), "coordd.yaml")
	text := "data-dir: " + used + "\narbiter-name: billing\narbiter: ['dynamodb://file?region=r']\n"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	const url, none = " ARBITER=dynamodb://env?region=r", "no member"
	for _, c := range []struct{ name, defaultFile, env, want string }{
		{name: "nothing", env: url, want: none},
		{name: "waiting for init", env: "DATA_DIR=" + t.TempDir() + url, want: none},
		{name: "before an adoption", env: "DATA_DIR=" + dataDir(false) + url, want: none},
		{name: "chart", env: "DATA_DIR=" + used + url, want: "coordd: DynamoDB table env in r"},
		{
			name: "chart with one table", env: "DATA_DIR=" + used + " ARBITER_TABLE=one ARBITER_REGION=r",
			want: "coordd: DynamoDB table one in r",
		},
		{name: "unknown stores", env: "DATA_DIR=" + used, want: "coordd: "},
		{name: "package", defaultFile: file, env: url, want: "billing: DynamoDB table file in r"},
		{name: "named file", env: "CONFIG=" + file + url, want: "billing: DynamoDB table env in r"},
	} {
		t.Run(c.name, func(t *testing.T) {
			for setting := range strings.FieldsSeq(c.env) {
				name, value, _ := strings.Cut(setting, "=")
				t.Setenv("COORDD_"+name, value)
			}
			got := none
			m, err := findLocalMember(t.Context(), c.defaultFile)
			if m != nil {
				got = m.ArbiterName + ": " + strings.Join(m.Stores, ", ")
			}
			if err != nil || got != c.want {
				t.Errorf("got %q (%v), want %q", got, err, c.want)
			}
		})
	}
}
