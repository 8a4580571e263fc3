// Package dynamolocal runs Amazon's DynamoDB Local for tests. `make deps` installs it.
package dynamolocal

import (
	_ "embed"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
)

// pin holds the name, version and SHA-256 of the npm package that contains DynamoDB Local.
// scripts/deps reads the same file.
//
//go:embed pin.txt
var pin string

var store = &localstore.Store{Name: "DynamoDB Local", Start: start}

// Endpoint returns the URL of the shared server, which keeps tables in memory and accepts any
// alphanumeric credentials. See localstore.Store.Address.
func Endpoint(t testing.TB) string {
	t.Helper()
	return store.Address(t)
}

// Main wraps m so that Run also stops the server. TestMain must use it.
func Main(m interface{ Run() int }) interface{ Run() int } { return localstore.Main(m, store) }

// start launches the server. DynamoDB Local has no option to listen on loopback only.
func start() (*localstore.Process, error) {
	fields := strings.Fields(pin)
	if len(fields) != 3 || len(fields[2]) != 64 {
		return nil, fmt.Errorf(
			"internal/testing/emulator/dynamolocal/pin.txt: got %q, want a package, its version and a SHA-256", pin,
		)
	}

	jar, err1 := localstore.Dependency(filepath.Join("dynamodb-local-"+fields[2][:16], "DynamoDBLocal.jar"))
	java, err2 := localstore.LookPath("java")
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	return localstore.LaunchAt(func(port int) localstore.Program {
		// The JVM flags favor startup time over throughput.
		cmd := exec.Command(java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m",
			"-Djava.library.path=./DynamoDBLocal_lib", "-jar", "DynamoDBLocal.jar",
			"-inMemory", "-sharedDb", "-disableTelemetry", "-port", strconv.Itoa(port))
		cmd.Dir = filepath.Dir(jar)
		return localstore.Program{Command: cmd, Ready: readyProbe(port)}
	})
}

// readyProbe reports the server as ready once it sends any HTTP response.
func readyProbe(port int) func(output string) (endpoint string, ok bool) {
	client := http.Client{Timeout: time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	endpoint := "http://" + net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	return func(string) (string, bool) {
		resp, err := client.Get(endpoint)
		if err != nil {
			return "", false
		}
		resp.Body.Close()
		return endpoint, true
	}
}
