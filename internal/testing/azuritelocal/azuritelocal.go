// Package azuritelocal runs Azurite, the emulator of Azure Storage, for tests of this
// project: its Blob service, in memory. It comes by npm, so make deps fetches it.
package azuritelocal

import (
	"crypto/sha256"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/coordd/coordd/internal/testing/localstore"
)

// Account and Key are those of every Azurite, as its documentation has them.
const (
	Account = "devstoreaccount1"
	Key     = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
)

// lock pins the packages; the folder that they are in is named by its sum. scripts/deps
// reads it too.
//
//go:embed package-lock.json
var lock []byte

var store = &localstore.Store{Name: "Azurite", Start: start}

// Endpoint returns the URL of the account's Blob service, which all tests of this process
// share. The first test that asks starts it. If it is not on this machine the test is
// skipped or, under COORDD_STORES=1, fails. TestMain has to use Main.
func Endpoint(t testing.TB) string {
	t.Helper()
	return store.Address(t) + "/" + Account
}

// Main is m, a testing.M or what another package has made of one, whose Run also stops
// what Endpoint has started; for TestMain:
//
//	goleak.VerifyTestMain(azuritelocal.Main(m))
func Main(m interface{ Run() int }) interface{ Run() int } { return localstore.Main(m, store) }

// start needs Node.js. Azurite chooses its port, and says it.
func start() (*localstore.Process, error) {
	program, err1 := localstore.Dependency(filepath.Join(fmt.Sprintf("azurite-%.8x", sha256.Sum256(lock)), "node_modules/azurite/dist/src/blob/main.js"))
	node, err2 := localstore.LookPath("node")
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	cmd := exec.Command(node, program,
		"--blobHost", "127.0.0.1", "--blobPort", "0", "--inMemoryPersistence",
		"--silent", "--disableTelemetry", "--skipApiVersionCheck")
	cmd.Dir = os.TempDir()
	return localstore.Launch(localstore.Program{Command: cmd, Ready: localstore.AddressAfter("successfully listens on ")})
}
