package topics_test

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/vclock/topics"
)

// Clients can read the journal, but only members publish to it.
func ExampleValidateTopic() {
	fmt.Println(topics.ValidateTopic("orders/created") == nil)
	fmt.Println(topics.ValidateTopic(topics.Journal) == nil)
	// Output:
	// true
	// false
}

// These limits, for node.Config.Topics, discard messages after an hour.
func ExampleLimits() {
	limits := topics.DefaultLimits()
	limits.Age = time.Hour

	fmt.Println(limits.Validate())
	// Output: <nil>
}
