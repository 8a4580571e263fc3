package clock_test

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// Time that the machine spends suspended counts towards this deadline.
func ExampleWait() {
	c := clock.System()
	deadline := c.Now().Add(10 * time.Millisecond)

	err := clock.Wait(context.Background(), c, deadline)
	fmt.Println(err, c.Now().Before(deadline))
	// Output: <nil> false
}
