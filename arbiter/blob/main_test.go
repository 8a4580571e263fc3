package blob

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/emulator/azuritelocal"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(azuritelocal.Main(m)) }
