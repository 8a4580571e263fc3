package tokens_test

import (
	"fmt"
	"log"

	"github.com/coordd/coordd/tokens"
)

// A resource accepts a token unless it has seen a higher one.
func Example() {
	var highest tokens.Token // stored with the data, and updated in the same transaction

	for _, header := range []string{"4294967297", "4294967298", "4294967297"} {
		token, err := tokens.Parse(header)
		if err != nil {
			log.Fatal(err)
		}

		if token < highest {
			fmt.Println(token, "is stale")
			continue
		}

		highest = token
		fmt.Println(token, "may write")
	}
	// Output:
	// 4294967297 may write
	// 4294967298 may write
	// 4294967297 is stale
}
