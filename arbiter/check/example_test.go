package check_test

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
)

// memoryStore stands for a store from postgres.Open, dynamodb.Open or blob.Open.
type memoryStore struct{ *arbiter.Memory }

func (memoryStore) Settings(context.Context) []check.Finding {
	return []check.Finding{check.Warn("durability", "the registers are in memory")}
}

func ExampleRun() {
	store := memoryStore{arbiter.NewMemory()}

	report := check.Run(context.Background(), store, check.Limits{})
	for _, finding := range report.Findings {
		fmt.Println(finding.Check, finding.Severity) // Detail says how to fix it
	}
	// Output:
	// durability warning
	// read ok
	// write ok
}
