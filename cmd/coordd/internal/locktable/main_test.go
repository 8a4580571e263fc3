package locktable

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(dynamolocal.Main(m)) }
