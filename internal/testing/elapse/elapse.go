// Package elapse lets real time pass in the tests whose subject is the passing of time: nothing
// must happen for a while, or a fault or a load must last for a while. Every other test waits for a
// condition or uses virtual time, because sleeping makes it slow and flaky.
package elapse

import "time"

// For blocks for d, and returns at once if d is not positive. The second argument tells the reader
// why the test has no condition to wait for.
func For(d time.Duration, why string) {
	if why == "" {
		panic("elapse.For needs a reason")
	}
	time.Sleep(d)
}
