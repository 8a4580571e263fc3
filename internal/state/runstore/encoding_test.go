package runstore

import (
	"testing"

	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

// The literals have no field names, so a new field does not compile until its author has read "Change
// a format" in CONTRIBUTING.md. An older member drops unknown fields when it writes.
func TestEncodingIsFixed(t *testing.T) {
	owner := leases.Owner{Label: "l", Site: "s", Host: "h", PID: 1}
	records := []record{{"key", runs.Completed, 2, owner, 3, runs.Failed, 4, 5, 6, 7, ""}} // Checkpoint may be dropped
	schedule := scheduleState{"@daily", 1, "@hourly", "@weekly", 2, 3, 4}
	j := job{
		schedule,
		5,
		6,
		records,
		true,
		"@monthly",
		"id",
		"",
		0,
		false,
	} // ClearedKey, Trimmed and Whole may be dropped
	golden.Encodings(t, "runs-level1",
		encode(bucket{Format: format, Lease: "job", Records: records}),
		encode(jobShard{Format: format, Jobs: map[string]*job{"job": &j}}))
}
