package transport_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	tier.SetParallelism(16)
	goleak.VerifyTestMain(m)
}
