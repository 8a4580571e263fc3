package gossip

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	tier.SetParallelism(4)
	goleak.VerifyTestMain(m)
}
