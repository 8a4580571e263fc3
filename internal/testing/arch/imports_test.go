package arch

import (
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/coordd/coordd"

// Third-party packages, by what they are for.
const (
	raft       = "github.com/hashicorp/raft"
	hclog      = "github.com/hashicorp/go-hclog"
	boltdb     = "github.com/hashicorp/raft-boltdb/v2"
	bbolt      = "go.etcd.io/bbolt/..."
	btree      = "github.com/google/btree"
	memberlist = "github.com/hashicorp/memberlist"
	grpc       = "google.golang.org/grpc/..."
	protobuf   = "google.golang.org/protobuf/..."
	status     = "google.golang.org/genproto/googleapis/rpc/status"
	cobra      = "github.com/spf13/cobra"
	pflag      = "github.com/spf13/pflag"
	sys        = "golang.org/x/sys/..."
	sync       = "golang.org/x/sync/..."
	checker    = "github.com/anishathalye/porcupine"
	gateway    = "github.com/grpc-ecosystem/grpc-gateway/v2/..."
	metrics    = "github.com/prometheus/client_golang/prometheus/..."
	yaml       = "go.yaml.in/yaml/v3"
	aws        = "github.com/aws/aws-sdk-go-v2/..."
	smithy     = "github.com/aws/smithy-go/..."
)

// arrows has, for each package of the module, all that it may import beside the
// standard library: packages of the module by their folder, others by their
// path. "/..." stands for the package and all below it.
var arrows = map[string][]string{
	"tokens": {},

	"tokens/guard":                  {"tokens"},
	"tokens/guard/items":            {"tokens", "tokens/guard"},
	"tokens/guard/memory":           {"tokens", "tokens/guard", "tokens/guard/items"},
	"tokens/guard/guardtest":        {"tokens", "tokens/guard", "tokens/guard/items"},
	"tokens/guard/dynamodb":         {"tokens", "tokens/guard", "tokens/guard/items", aws, smithy},
	"tokens/guard/sql":              {"tokens", "tokens/guard", "tokens/guard/items"},
	"tokens/guard/http":             {"tokens", "tokens/guard"},
	"tokens/guard/internal/objects": {"tokens", "tokens/guard"},
	"internal/testing/objectstest":  {"tokens", "tokens/guard", "tokens/guard/guardtest", "tokens/guard/internal/objects"},

	"clock":  {sys},
	"leases": {"tokens", "internal/rules", btree},
	"fsm":    {"leases", "internal/rules", raft},

	"arbiter":             {},
	"arbiter/arbitertest": {"arbiter"},
	"internal/faulty":     {"arbiter", "clock"},
	"arbiter/dynamodb":    {"arbiter", "clock", aws, smithy},

	"authority":   {"arbiter", "clock", "leases", "tokens", "internal/rules"},
	"fallback":    {"leases", "arbiter", "clock", "internal/rules"},
	"peers":       {"vclock", "leases"},
	"checkpoints": {"vclock", "peers", "tokens", "leases", "clock", "internal/rules"},
	"topics":      {"peers", "vclock", "leases", "clock"},

	"vclock":        {},
	"vclock/causal": {"vclock"},

	"transport":               {"leases", "tokens", "vclock", "peers", "checkpoints", "topics", "internal/rules", "transport/api/...", "internal/mux", grpc, protobuf, status, sync},
	"internal/mux":            {"leases"},
	"internal/testing/memnet": {"transport"},
	"internal/gossip":         {"leases", memberlist},

	"transport/gateway":                    {"leases", "transport", "transport/api/coordd/v1", "transport/gateway/...", gateway, grpc, protobuf, status},
	"transport/gateway/internal/coordd/v1": {"transport/api/coordd/v1", gateway, grpc, protobuf},
	"internal/testing/gatewaytest":         {},

	"transport/api/coordd/v1":       {grpc, protobuf},
	"transport/api/coordd/peer/v1":  {grpc, protobuf},
	"transport/api/coordd/admin/v1": {grpc, protobuf},
	"transport/api/coordd/drill/v1": {grpc, protobuf},

	"client": {"leases", "tokens", "tokens/guard", "clock", "vclock", "peers", "checkpoints", "topics", "transport", "internal/holder", "internal/rules", sync},

	"node": {
		"tokens", "clock", "vclock", "leases", "fsm", "arbiter", "authority", "fallback", "peers", "checkpoints", "topics", "transport", "transport/api/...", "internal/mux", "transport/gateway", "internal/gossip", "node/internal/...",
		"internal/rules", "internal/version", raft, hclog, grpc, protobuf, sync, metrics,
	},
	"node/internal/boltstore":    {"internal/identity", raft, hclog, boltdb, bbolt},
	"internal/nodehook":          {"clock", "fsm", "internal/rules", "internal/identity", raft},
	"internal/identity":          {"leases", sys},
	"node/internal/raftlog":      {raft, hclog},
	"node/internal/savefile":     {"checkpoints", bbolt},
	"node/internal/stall":        {"clock", raft},
	"internal/testing/stalltest": {"node/internal/stall", raft},
	"internal/testing/nodetest":  {"tokens", "clock", "arbiter", "internal/faulty", "authority", "leases", "client", "node", "node/internal/...", "fsm", "transport/...", "internal/...", raft, grpc, sync},

	"internal/testing/storetest": {},

	"cmd/coordd": {
		"tokens", "clock", "vclock", "leases", "peers", "checkpoints", "topics", "client", "node", "transport", "transport/api/...", "arbiter", "arbiter/dynamodb", "authority",
		"internal/drill/...", "internal/locktable", "internal/version", "cmd/coordd/internal/savedir", "cmd/coordd/internal/supervisor", cobra, pflag, sync, sys, yaml, metrics,
	},
	"cmd/coordd/internal/savedir":    {sys},
	"cmd/coordd/internal/supervisor": {"clock", sys},

	"bench": {"clock", "leases", "fsm", "transport", "client", "node", "internal/rules", raft, hclog, grpc, protobuf, sys},

	"examples/stock": {"checkpoints", "clock", "peers", "tokens", "vclock"},

	"internal/testing/arch": {},
	"internal/drill": {
		"arbiter", "authority", "client", "clock", "internal/drill/links", "internal/drill/subject", "internal/history", "leases", "node", "tokens", "transport",
		"transport/api/coordd/drill/v1", "transport/api/coordd/v1", grpc, sync,
	},
	"internal/drill/links":           {},
	"internal/drill/report":          {"internal/drill", "leases"},
	"internal/drill/subject":         {"arbiter", "internal/faulty", "clock", "internal/drill/links", "leases", "node", "transport/api/coordd/drill/v1", grpc},
	"internal/locktable":             {"leases", "tokens", aws, smithy},
	"internal/testing/locktabletest": {aws},

	"internal/testing/azuritelocal": {"internal/testing/localstore"},
	"internal/testing/cosmoslocal":  {"internal/testing/localstore"},
	"internal/testing/dynamolocal":  {"internal/testing/localstore"},
	"internal/testing/localstore":   {},
	"internal/testing/sqllocal":     {"internal/testing/localstore"},
	"internal/history":              {"tokens", "leases", "clock", checker},
	"internal/holder":               {"clock", "leases", "tokens", "internal/rules"},
	"internal/testing/bubble":       {"internal/testing/race"},
	"internal/testing/race":         {},
	"internal/testing/fakedynamo":   {},
	"internal/rules":                {},
	"internal/testing/sim":          {"arbiter", "authority", "clock", "fallback", "leases", "tokens", "internal/holder", "internal/rules"},
	"internal/version":              {},
}

// confined has the third-party packages that tests too may import in few places
// only: a second importer would spread what one package is there to hide.
var confined = map[string][]string{
	raft:       {"fsm", "node", "node/...", "bench"},
	boltdb:     {"node/internal/boltstore"},
	aws:        {"arbiter/dynamodb", "tokens/guard/dynamodb", "internal/locktable/..."},
	memberlist: {"internal/gossip"},
}

type listed struct {
	ImportPath                         string
	Imports, TestImports, XTestImports []string
}

// folder is the package's path below the module's root.
func (p listed) folder() string { return below(p.ImportPath) }

func below(path string) string { return strings.TrimPrefix(strings.TrimPrefix(path, module), "/") }

func packages(t *testing.T) []listed {
	t.Helper()
	cmd := exec.Command("go", "list", "-json=ImportPath,Imports,TestImports,XTestImports", "./...")
	cmd.Dir = root(t)
	out, err := cmd.Output()
	if err != nil {
		if exit, ok := err.(*exec.ExitError); ok {
			t.Fatalf("go list: %v\n%s", err, exit.Stderr)
		}
		t.Fatalf("go list: %v", err)
	}
	var all []listed
	for d := json.NewDecoder(strings.NewReader(string(out))); ; {
		var p listed
		switch err := d.Decode(&p); {
		case err == io.EOF:
			return all
		case err != nil:
			t.Fatalf("go list: %v", err)
		}
		all = append(all, p)
	}
}

// root is the module's folder.
func root(t *testing.T) string {
	t.Helper()
	dir, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestArrows(t *testing.T) {
	for _, p := range packages(t) {
		may, ok := arrows[p.folder()]
		if !ok {
			t.Errorf("package %s is not on the map: say in docs/design/architecture.md what its one job is, and in arrows of internal/testing/arch/imports_test.go what it may import", p.folder())
			continue
		}
		for _, path := range p.Imports {
			if path != "C" && !standard(path) && !slices.ContainsFunc(may, func(m string) bool { return matches(m, below(path)) }) {
				t.Errorf("package %s imports %s: dependencies point one way, so move the code to where it belongs; if the arrow is right, add it to docs/design/architecture.md and to arrows of internal/testing/arch/imports_test.go", p.folder(), below(path))
			}
		}
	}
}

func TestConfinedImports(t *testing.T) {
	for _, p := range packages(t) {
		for _, path := range slices.Concat(p.Imports, p.TestImports, p.XTestImports) {
			for what, where := range confined {
				if matches(what+"/...", path) && !slices.ContainsFunc(where, func(m string) bool { return matches(m, p.folder()) }) {
					t.Errorf("package %s, or a test of it, imports %s, which only these may: %q", p.folder(), path, where)
				}
			}
		}
	}
}

// matches reports whether path is what pattern says: itself or, with "/..." at
// its end, all below it too.
func matches(pattern, path string) bool {
	tree, ok := strings.CutSuffix(pattern, "/...")
	return path == tree || ok && strings.HasPrefix(path, tree+"/")
}

// standard reports whether path is of the standard library: its first element
// has no dot.
func standard(path string) bool {
	host, _, _ := strings.Cut(path, "/")
	return !strings.Contains(host, ".")
}

// The map that people read names every package.
func TestMap(t *testing.T) {
	text, err := os.ReadFile(filepath.Join(root(t), "docs", "architecture.md"))
	if err != nil {
		t.Fatal(err)
	}
	for folder := range arrows {
		if !strings.Contains(string(text), "`"+folder+"`") {
			t.Errorf("docs/design/architecture.md does not name `%s`", folder)
		}
	}
}

func TestMatches(t *testing.T) {
	for _, tt := range []struct {
		pattern, path string
		want          bool
	}{
		{"node", "node", true},
		{"node", "internal/nodehook", false},
		{"node/...", "node", true},
		{"node/...", "internal/nodehook", true},
		{"node/...", "nodes", false},
	} {
		if got := matches(tt.pattern, tt.path); got != tt.want {
			t.Errorf("matches(%q, %q): got %v, want %v", tt.pattern, tt.path, got, tt.want)
		}
	}
}
