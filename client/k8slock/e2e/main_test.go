// Package e2e tests k8slock against real nodes. It is separate from that package so that its
// importers do not depend on Raft.
package e2e

import (
	"os"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	if role := os.Getenv(roleEnv); role != "" {
		roles[role](os.Args[1:])
	}
	goleak.VerifyTestMain(m)
}
