package gossip

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	tier.SetParallelism(4)
	// A memberlist probe ignores Shutdown and ends only when its timer fires.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}
