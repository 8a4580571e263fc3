package main

import (
	"fmt"
	"os"
	"testing"

	"go.uber.org/goleak"
)

// benchVariable makes the test binary run main.
const benchVariable = "COORDD_BENCH_MAIN"

// The tests re-execute this binary as a role or as main. Roles are checked for leaks too.
func TestMain(m *testing.M) {
	switch {
	case serveRole():
		// hashicorp/raft does not close the connections that it accepted.
		library := goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*NetworkTransport).handleConn")
		if err := goleak.Find(library); err != nil {
			fmt.Fprintln(os.Stderr, os.Getenv(roleVariable), err)
			os.Exit(1)
		}
	case os.Getenv(benchVariable) != "":
		main()
	default:
		goleak.VerifyTestMain(m)
	}
}
