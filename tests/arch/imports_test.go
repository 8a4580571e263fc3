package arch

import (
	"bytes"
	"encoding/json"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/coordd/coordd"

// patterns is a space-separated list of packages. This module's packages are named by directory. A
// pattern that ends in "/..." also matches the packages below it.
type patterns string

func (p patterns) match(path string) bool {
	return slices.ContainsFunc(strings.Fields(string(p)), func(pattern string) bool {
		prefix, recursive := strings.CutSuffix(pattern, "/...")
		return path == prefix || recursive && strings.HasPrefix(path, prefix+"/")
	})
}

const (
	utilities = "internal/binenc internal/errs internal/hostaddr internal/logqueue internal/retry/... " +
		"internal/protocol/rules internal/version/... internal/config/configfile internal/pki/certexpiry " +
		"internal/nodehook/domainhook"
	apiTypes = " tokens leases leases/clock leases/runs internal/protocol/timing arbiter vclock vclock/checkpoints " +
		"vclock/peers vclock/topics "
	quotas  = " internal/protocol/quotas " // not among the apiTypes, so that no public type can refer to it
	engines = " internal/protocol/authority internal/protocol/fallback internal/protocol/registers " +
		"internal/protocol/survey internal/state/checkpointsync internal/state/topicsync "
	dialing = " transport transport/api/coordd/v1 internal/rpc/wire internal/rpc/mux internal/rpc/admission "
	drills  = " cmd/coordd/internal/drill/... internal/history internal/faulty "
)

// components lists what non-test code may import from this module, besides the utilities. The first
// matching row applies. Only coorddtest may import test code, so no program links it.
var components = []struct{ packages, mayImport patterns }{
	{utilities + " tokens leases/clock arbiter vclock internal/state/memsnapshot", ""},
	{"transport/api/... internal/rpc/api/...", "transport/api/... internal/rpc/api/..."},
	{"tokens/guard/...", "tokens/..."},
	{"leases/... internal/protocol/quotas internal/protocol/timing", "tokens leases"},
	{"internal/protocol/table", "tokens leases internal/protocol/quotas"},
	{"internal/protocol/proof", "leases"},
	{"internal/rpc/admission", "leases internal/protocol/quotas"},
	{"internal/pki", "leases internal/rpc/mux"},
	{"internal/identity", apiTypes + "internal/protocol/proof"},
	{
		"arbiter/blob arbiter/dynamodb arbiter/postgres arbiter/replicated",
		apiTypes + "arbiter/check arbiter/internal/remote arbiter/internal/hedge",
	},
	{
		"arbiter/setup",
		apiTypes + "arbiter/replicated internal/protocol/authority internal/protocol/registers internal/state/runstore",
	},
	{"arbiter/internal/hedge internal/state/arbiterqueue", "arbiter"},
	{"internal/state/runstore", apiTypes + quotas + "internal/state/arbiterqueue"},
	{
		"arbiter/... vclock/... internal/protocol/holder node/internal/gossip " +
			"cmd/coordd/internal/locktable", apiTypes,
	},
	{"internal/protocol/delegation", apiTypes + "internal/protocol/table internal/protocol/holder"},
	{
		"internal/protocol/registers",
		apiTypes + "internal/protocol/table internal/protocol/authority internal/protocol/proof",
	},
	{
		"internal/protocol/fallback internal/state/checkpointsync internal/state/topicsync",
		apiTypes + quotas + "internal/protocol/proof internal/protocol/table",
	},
	{"fsm" + engines, apiTypes + "internal/protocol/proof internal/protocol/table"},
	{
		"internal/health",
		"leases leases/runs arbiter internal/protocol/authority internal/protocol/quotas transport/api/coordd/v1",
	},
	{dialing, apiTypes + dialing},
	{"internal/rpc/...", apiTypes + quotas + "transport/... internal/rpc/... internal/health"},
	{"transport/...", apiTypes + "transport/... internal/rpc/... internal/health"},
	{"coorddtest", apiTypes + "arbiter/setup client node internal/nodehook internal/testing/memnet"},
	{"internal/scheduler/...", "leases leases/clock leases/runs tokens"},
	{
		"client",
		apiTypes + "transport tokens/guard internal/protocol/holder internal/scheduler/... internal/config/jobcluster",
	},
	{
		"node/internal/lessor",
		apiTypes + quotas +
			"fsm internal/protocol/table internal/protocol/delegation internal/protocol/fallback internal/protocol/proof " +
			"node/internal/await node/internal/metrics",
	},
	{
		"node/... internal/nodehook",
		apiTypes + quotas + engines + `fsm internal/protocol/table transport/... node/internal/...
		internal/protocol/delegation internal/state/arbiterqueue
		internal/health internal/rpc/... internal/identity internal/state/memsnapshot
		internal/nodehook internal/protocol/proof internal/state/runstore`,
	},
	{
		drills, apiTypes + drills + "internal/rpc/auth internal/health internal/scheduler/clienthook " +
			"internal/nodehook internal/rpc/api/... " +
			"arbiter/replicated arbiter/setup client node transport transport/api/... internal/protocol/authority",
	},
	{"internal/config/...", apiTypes + "arbiter/... client node transport internal/config/..."},
	{
		"cmd/coordd/internal/uicmd",
		"cmd/coordd/internal/cli transport transport/api/... internal/health internal/rpc/gateway internal/rpc/server",
	},
	{"member", apiTypes + "client node internal/config/..."},
	{
		"cmd/... examples/...",
		apiTypes + engines + drills + `cmd/... internal/config/... member client node fsm internal/protocol/table
		transport transport/api/... internal/rpc/api/... internal/rpc/auth arbiter/... tokens/...
		internal/health cmd/coordd/internal/locktable internal/identity internal/pki
		internal/scheduler/...`,
	},
}

// libraries lists the packages that may import each third-party library in non-test code.
var libraries = map[patterns]patterns{
	"github.com/hashicorp/raft github.com/hashicorp/go-hclog": "fsm node/... internal/state/memsnapshot internal/nodehook",

	"github.com/anishathalye/porcupine": "internal/history",
	"github.com/aws/...": "arbiter/dynamodb tokens/guard/dynamodb internal/retry/ddb " +
		"cmd/coordd/internal/locktable",
	"github.com/Azure/...":                         "arbiter/blob",
	"github.com/jackc/...":                         "arbiter/postgres",
	"github.com/coreos/... github.com/go-jose/...": "internal/rpc/auth",
	"github.com/google/btree":                      "internal/protocol/table",
	"github.com/grpc-ecosystem/...":                "internal/rpc/gateway/...",
	"github.com/hashicorp/memberlist":              "node/internal/gossip",
	"github.com/hashicorp/raft-boltdb/v2":          "node/internal/disk/boltstore",
	"github.com/netresearch/go-cron":               "leases/runs",
	"github.com/prometheus/...":                    "node/... member cmd/... internal/state/runstore",
	"github.com/KimMachineGun/automemlimit/...":    "cmd/coordd/internal/servecmd internal/config/memberconfig",
	"go.uber.org/automaxprocs/...":                 "cmd/coordd/internal/servecmd",
	"github.com/spf13/pflag":                       "cmd/... member internal/config/...",
	"github.com/spf13/cobra/...":                   "cmd/...",
	"go.yaml.in/...":                               "cmd/... client internal/config/... internal/rpc/auth",
	"go.etcd.io/bbolt/...":                         "node/internal/disk/boltfile node/internal/disk/boltstore",
	"golang.org/x/...": "arbiter/replicated leases/clock internal/hostaddr internal/identity " +
		"internal/protocol/registers " +
		"internal/state/runstore internal/rpc/admission internal/protocol/quotas node node/internal/domains internal/rpc/auth internal/rpc/server cmd/...",
	"google.golang.org/...": "transport/... internal/rpc/... node/... cmd/coordd/internal/drill/... " +
		"cmd/coordd/internal/cli cmd/coordd/internal/admincmd",
}

// testCode may import anything, except that internal stays below the packages that use it.
const testCode patterns = "tests/... internal/testing/... cmd/coordd/internal/locktable/locktabletest"

func mayImport(pkg, path string) bool {
	dir := strings.TrimPrefix(path, module+"/")
	// memberconfig builds on node. It is internal only so that both member and cmd can use it.
	// nodetest runs whole nodes for tests in several modules.
	buildsOnNode := patterns("internal/config/memberconfig internal/testing/nodetest").match(pkg)
	lowLevel := patterns("internal/...").match(pkg) && !buildsOnNode
	if lowLevel && patterns("client/... cmd/... node/... tests/...").match(dir) {
		return false
	}
	if testCode.match(pkg) {
		return true
	}
	if dir, ok := strings.CutPrefix(path, module+"/"); ok {
		for _, c := range components {
			if c.packages.match(pkg) {
				return (c.mayImport + " " + utilities).match(dir)
			}
		}
		return false
	}
	for library, users := range libraries {
		if library.match(path) {
			return users.match(pkg)
		}
	}
	host, _, _ := strings.Cut(path, "/")
	return !strings.Contains(host, ".") // the standard library
}

func TestImportsFollowTheArchitecture(t *testing.T) {
	out := goList(t, "-json=ImportPath,Imports", "./...")
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		var p struct {
			ImportPath string
			Imports    []string
		}
		if err := d.Decode(&p); err != nil {
			t.Fatal(err)
		}
		pkg := strings.TrimPrefix(p.ImportPath, module+"/")
		for _, path := range p.Imports {
			if !mayImport(pkg, path) {
				t.Errorf("%s may not import %s: move the code, or allow the import in this file", pkg, path)
			}
		}
	}
}

// Users copy the examples, and cannot import internal packages. This test reads the files itself, so that
// it covers nested modules and all platforms.
func TestExamplesUseThePublicAPI(t *testing.T) {
	files, err := filepath.Glob(filepath.Join(root(t), "examples/*/*.go"))
	if err != nil || len(files) == 0 {
		t.Fatalf("found no examples: %v", err)
	}
	for _, file := range files {
		if strings.HasSuffix(file, "_test.go") && !strings.HasSuffix(file, "example_test.go") {
			continue
		}
		f, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.ImportsOnly)
		if err != nil {
			t.Fatal(err)
		}
		for _, spec := range f.Imports {
			if slices.Contains(strings.Split(strings.Trim(spec.Path.Value, `"`), "/"), "internal") {
				t.Errorf("%s imports %s, which users cannot import", file, spec.Path.Value)
			}
		}
	}
}

func TestInternalStaysSmall(t *testing.T) {
	if entries, err := os.ReadDir(filepath.Join(root(t), "internal")); err != nil || len(entries) > 18 {
		t.Errorf("got %d entries (%v), want at most 18: group related packages", len(entries), err)
	}
}

func TestForbiddenImportsAreDetected(t *testing.T) {
	for pkg, path := range map[string]string{
		"client":                 module + "/node",
		"transport":              module + "/internal/rpc/server",
		"cmd/coordd":             module + "/internal/testing/ports",
		"internal/testing/ports": module + "/node",
		"nodes":                  module + "/leases",
		"vclock/checkpoints":     module + "/internal/protocol/quotas",
		"leases":                 "github.com/hashicorp/raft",
		"node":                   "example.com/unlisted",
	} {
		if mayImport(pkg, path) {
			t.Errorf("%s may import %s", pkg, path)
		}
	}
}

// The project is committed to these libraries. Wrap one that lacks a feature; do not replace it.
func TestRequiredLibrariesAreUsed(t *testing.T) {
	for pkg, required := range map[string][]string{
		"node": {
			"github.com/hashicorp/memberlist",
			"github.com/hashicorp/raft",
			"github.com/hashicorp/raft-boltdb/v2",
			"google.golang.org/grpc",
		},
		"arbiter/dynamodb": {"github.com/aws/aws-sdk-go-v2/service/dynamodb"},
	} {
		// Only this module's imports count: raft-boltdb, for example, imports raft itself.
		imports := goList(t, "-deps", "-f", `{{if and .Module .Module.Main}}{{join .Imports " "}}{{end}}`, "./"+pkg)
		for _, library := range required {
			if !slices.Contains(strings.Fields(string(imports)), library) {
				t.Errorf("%s must use %s", pkg, library)
			}
		}
	}
}

// An application's go mod tidy also resolves the test imports of every package that it uses.
func TestClientAndItsTestsDoNotDependOnRaft(t *testing.T) {
	used := goList(t, "-deps", "-f", "{{if and .Module .Module.Main}}{{.ImportPath}}{{end}}", "./client")
	deps := goList(t, append([]string{"-deps", "-test"}, strings.Fields(string(used))...)...)
	if bytes.Contains(deps, []byte("github.com/hashicorp/")) {
		t.Errorf("one of these packages, or its tests, depends on a HashiCorp library:\n%s", used)
	}
}

func TestClientAndNodeLinkNoStoreSDK(t *testing.T) {
	deps := goList(t, "-deps", "./client", "./node", "./coorddtest")
	for _, sdk := range []string{"github.com/aws/", "github.com/Azure", "github.com/jackc/"} {
		if bytes.Contains(deps, []byte(sdk)) {
			t.Errorf("client, node or coorddtest depends on %s", sdk)
		}
	}
}

func goList(t *testing.T, args ...string) []byte {
	t.Helper()
	cmd := exec.Command("go", append([]string{"list"}, args...)...)
	cmd.Dir, cmd.Stderr = root(t), os.Stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	return out
}

// root returns the module's directory.
func root(t *testing.T) string {
	t.Helper()
	dir, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	return dir
}
