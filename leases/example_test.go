package leases_test

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/leases"
)

// An error from package client matches a sentinel, and often has a type with the details.
func Example() {
	// TryAcquire returns an error like this one.
	var err error = &leases.HeldError{Name: "nightly-report", Holder: leases.Owner{Host: "host7"}, Waiters: 2}

	fmt.Println(errors.Is(err, leases.ErrHeld))
	if held, ok := errors.AsType[*leases.HeldError](err); ok {
		fmt.Println(held.Holder.Host, held.Waiters)
	}

	// Every way to lose a lease matches ErrLost. Releasing it does not.
	fmt.Println(errors.Is(leases.ErrExpired, leases.ErrLost), errors.Is(leases.ErrReleased, leases.ErrLost))
	// Output:
	// true
	// host7 2
	// true false
}

func ExampleDomainOf() {
	fmt.Printf("%q\n", leases.DomainOf("@jobs/42"))
	fmt.Printf("%q\n", leases.DomainOf("jobs/42"))
	// Output:
	// "@jobs"
	// ""
}
