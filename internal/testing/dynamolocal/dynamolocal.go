// Package dynamolocal runs Amazon's DynamoDB Local for tests of this module. It is
// not a Go module, so make deps fetches it: see scripts/deps.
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

	"github.com/coordd/coordd/internal/testing/localstore"
)

// pin has the npm package that carries DynamoDB Local, its version, and the SHA-256
// of its archive. scripts/deps reads it too.
//
//go:embed pin.txt
var pin string

var store = &localstore.Store{Name: "DynamoDB Local", Start: start}

// Endpoint returns the URL of a DynamoDB Local that all tests of this process share:
// it keeps its tables in memory and accepts any credentials of letters and digits.
// The first test that asks starts it. If it is not on this machine the test is
// skipped or, under COORDD_STORES=1, fails. TestMain has to use Main.
func Endpoint(t testing.TB) string {
	t.Helper()
	return store.Address(t)
}

// Main is m, a testing.M or what another package has made of one, whose Run also stops
// what Endpoint has started; for TestMain:
//
//	goleak.VerifyTestMain(dynamolocal.Main(m))
func Main(m interface{ Run() int }) interface{ Run() int } { return localstore.Main(m, store) }

// start needs Java. The server listens on all interfaces, and has no option against that.
func start() (*localstore.Process, error) {
	fields := strings.Fields(pin)
	if len(fields) != 3 || len(fields[2]) != 64 {
		return nil, fmt.Errorf("internal/testing/dynamolocal/pin.txt: got %q, want a package, its version and a SHA-256", pin)
	}
	jar, err1 := localstore.Dependency(filepath.Join("dynamodb-local-"+fields[2][:16], "DynamoDBLocal.jar"))
	java, err2 := localstore.LookPath("java")
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	return localstore.LaunchAt(func(port int) localstore.Program {
		// The start counts more than speed afterwards.
		cmd := exec.Command(java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m",
			"-Djava.library.path=./DynamoDBLocal_lib", "-jar", "DynamoDBLocal.jar",
			"-inMemory", "-sharedDb", "-disableTelemetry", "-port", strconv.Itoa(port))
		cmd.Dir = filepath.Dir(jar)
		return localstore.Program{Command: cmd, Ready: answers(port)}
	})
}

// answers is a Ready: a server answers, be it that a request is not signed.
func answers(port int) func(said string) (endpoint string, ok bool) {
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
