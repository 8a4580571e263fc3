package gossip

import (
	"testing"

	"github.com/coordd/coordd/internal/testing/leaks"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	tier.SetParallelism(4)
	leaks.VerifyTestMain(m)
}
