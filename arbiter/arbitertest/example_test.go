package arbitertest_test

import (
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/arbitertest"
)

func ExampleRun() {
	var t *testing.T // the argument of the test

	arbitertest.Run(t, func(*testing.T) arbiter.Store {
		return arbiter.NewMemory() // open your store here instead
	})
}
