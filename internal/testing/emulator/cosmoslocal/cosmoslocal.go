// Package cosmoslocal runs an in-memory Cosmos DB emulator for tests, with the fixes in server.cjs.
// It does not model throughput, TTLs, authentication or regions. `make deps` installs it.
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

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
)

// Key is the documented key of Cosmos DB emulators. This emulator ignores it.
const Key = "C2y6yDjf5/R+ob0N8A7Cgv30VRDJIWEHLM+4QDU5DE2nQ9nDuVTqobD4b8mGGyPMbIZnqyMsEcaGQy67XIw/Jw=="

// lock pins the npm packages. scripts/deps names the install directory after its checksum.
//
//go:embed package-lock.json
var lock []byte

//go:embed server.cjs
var program string

var store = &localstore.Store{Name: "the Cosmos DB emulator", Start: start}

// Endpoint returns the URL of the shared emulator. See localstore.Store.Address.
func Endpoint(t testing.TB) string {
	t.Helper()
	return store.Address(t)
}

// Main wraps m so that Run also stops the emulator. TestMain must use it.
func Main(m interface{ Run() int }) interface{ Run() int } { return localstore.Main(m, store) }

func start() (*localstore.Process, error) {
	modules, err1 := localstore.Dependency(filepath.Join(fmt.Sprintf("cosmos-emulator-%.8x", sha256.Sum256(lock)),
		"node_modules"))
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
		return nil, fmt.Errorf("self-check failed: %w", err)
	}
	return p, nil
}
