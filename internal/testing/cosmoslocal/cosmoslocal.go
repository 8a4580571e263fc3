// Package cosmoslocal runs a Cosmos DB emulator for tests of this module. It comes by npm, so
// make deps fetches it, and is started with what a guard rests on put
// right (server.cjs). It keeps everything in memory, and has no throughput, time to live,
// keys, or regions.
package cosmoslocal

import (
	"crypto/sha256"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/localstore"
)

// Key is the key of every emulator of Cosmos DB, as its documentation has it. This one does
// not look at it.
const Key = "C2y6yDjf5/R+ob0N8A7Cgv30VRDJIWEHLM+4QDU5DE2nQ9nDuVTqobD4b8mGGyPMbIZnqyMsEcaGQy67XIw/Jw=="

// lock pins the packages; the folder that they are in is named by its sum. scripts/deps
// reads it too.
//
//go:embed package-lock.json
var lock []byte

//go:embed server.cjs
var program string

var store = &localstore.Store{Name: "the Cosmos DB emulator", Start: start}

// Endpoint returns the URL of an emulator that all tests of this process share, and that has
// been seen to keep batches atomic and conditions to one partition. The first test that asks
// starts it. If it is not on this machine the test is skipped or, under COORDD_STORES=1,
// fails. TestMain has to use Main.
func Endpoint(t testing.TB) string {
	t.Helper()
	return store.Address(t)
}

// Main is m, a testing.M or what another package has made of one, whose Run also stops
// what Endpoint has started; for TestMain:
//
//	goleak.VerifyTestMain(cosmoslocal.Main(m))
func Main(m interface{ Run() int }) interface{ Run() int } { return localstore.Main(m, store) }

// start needs Node.js. The emulator chooses its port, and says it.
func start() (*localstore.Process, error) {
	modules, err1 := localstore.Dependency(filepath.Join(fmt.Sprintf("cosmos-emulator-%.8x", sha256.Sum256(lock)), "node_modules"))
	node, err2 := localstore.LookPath("node")
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	cmd := exec.Command(node, "-")
	cmd.Env, cmd.Stdin = append(os.Environ(), "NODE_PATH="+modules), strings.NewReader(program)
	p, err := localstore.Launch(localstore.Program{Command: cmd, Ready: localstore.AddressAfter("listening ")})
	if err != nil {
		return nil, err
	}
	if err := check(p.Address); err != nil {
		p.Stop()
		return nil, fmt.Errorf("it is of no use: %w", err)
	}
	return p, nil
}
