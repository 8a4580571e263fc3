// Package leaks checks for leaked goroutines in packages whose tests run memberlist.
package leaks

import (
	"testing"

	"go.uber.org/goleak"
)

// VerifyTestMain is like goleak.VerifyTestMain, but waits up to 30 s for goroutines to exit. A
// memberlist probe ignores Shutdown and ends only when its timer fires.
func VerifyTestMain(m *testing.M) { goleak.VerifyTestMain(settlingMain{m}) }

type settlingMain struct{ *testing.M }

func (m settlingMain) Run() int {
	code := m.M.Run()
	for range 60 { // each Find retries for about half a second
		if code != 0 || goleak.Find() == nil {
			break
		}
	}
	return code
}
