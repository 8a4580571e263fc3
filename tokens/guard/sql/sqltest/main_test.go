package sqltest

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/internal/testing/tier"
)

func TestMain(m *testing.M) {
	tier.SetParallelism(7) // most tests wait for locks
	goleak.VerifyTestMain(sqllocal.Main(m))
}
