package postgres

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(sqllocal.Main(m)) }
