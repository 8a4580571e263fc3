package gateway_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	tier.SetParallelism(6)
	goleak.VerifyTestMain(m)
}
