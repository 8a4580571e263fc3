// Package azuritelocal runs the Blob service of Azurite, the Azure Storage emulator, in memory for
// tests. `make deps` installs it.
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

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
)

// Account and Key are Azurite's documented default credentials.
const (
	Account = "devstoreaccount1"
	Key     = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="
)

// lock pins the npm packages. scripts/deps names the install directory after its checksum.
//
//go:embed package-lock.json
var lock []byte

var store = &localstore.Store{Name: "Azurite", Start: start}

// Endpoint returns the URL of the shared Blob service. See localstore.Store.Address.
func Endpoint(t testing.TB) string {
	t.Helper()
	return store.Address(t) + "/" + Account
}

// Main wraps m so that Run also stops the emulator. TestMain must use it.
func Main(m interface{ Run() int }) interface{ Run() int } { return localstore.Main(m, store) }

func start() (*localstore.Process, error) {
	program, err1 := localstore.Dependency(filepath.Join(fmt.Sprintf("azurite-%.8x", sha256.Sum256(lock)),
		"node_modules/azurite/dist/src/blob/main.js"))
	node, err2 := localstore.LookPath("node")
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}

	cmd := exec.Command(node, program,
		"--blobHost", "127.0.0.1", "--blobPort", "0", "--inMemoryPersistence",
		"--silent", "--disableTelemetry", "--skipApiVersionCheck")

	cmd.Dir = os.TempDir()
	return localstore.Launch(localstore.Program{
		Command: cmd, Ready: localstore.AddressAfter("successfully listens on "),
	})
}
