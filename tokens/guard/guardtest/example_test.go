package guardtest_test

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/tokens/guard/guardtest"
)

// A Store's Open function sends each write request through the Injector in its Options. A case can
// then lose a response, and check that the guard finds out whether the write was applied.
func ExampleInjector() {
	var injector guardtest.Injector
	injector.Plan(func(int) guardtest.Fault { return guardtest.DropResponse })

	err := injector.Do(context.Background(), func(context.Context) error {
		fmt.Println("the store applies the write")
		return nil
	})
	fmt.Println("the guard gets:", err)

	// Output:
	// the store applies the write
	// the guard gets: connection lost
}
