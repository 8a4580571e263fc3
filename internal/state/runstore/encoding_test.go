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
	records := []record{{"key", runs.Completed, 2, owner, 3, runs.Failed, 4, 5, 6, 7, true, "id", 8, 9, true}}
	state := jobState{
		schedules{[]scheduleVersion{{"@daily", 1, 2}}, 3, 4, 5, "@hourly", []int64{6}},
		"why", 7,
		[]manualPause{{1, 2, "deploy"}},
		[]site{{"aws", 1}},
		false,
		8,
	}
	triggers := []runs.Trigger{{ID: "id", Key: "key", At: toTime(1)}}
	r := register{Format: format}
	golden.Encodings(
		t,
		"runs-level1",
		encode(bucket{r, "job", records, eviction{}}),
		encode(job{r, state, 1, []int{2}, 3, triggers, []claim{{"key", 1, "id"}}}),
		encode(resumption{r, 1, Recovery{}}),
		encode(jobShard{register: r, Jobs: map[string]*summary{"job": {state, records, 1, 2, 3, []int64{4}, 5}}}),
		encode(
			schedulerList{r, map[string]heartbeat{"id": {owner, []byte{1}, 2, nil, false, "", someJobs{}, someJobs{}}}},
		),
		encode(triggerCounts{register: r, Counts: [buckets]uint32{1}}),
		encode(lastFailure{r, runs.Failure{Run: records[0].run(), Reason: "why", Output: "text"}}),
	)
	golden.Encodings(t, "evicted-level1", encode(bucket{r, "job", records, eviction{1, 2}}))

	// An older member may drop these, because none of them keeps a job from repeating.
	state.OneSite = true
	triggers[0].Site = "aws"
	beat := heartbeat{
		owner,
		[]byte{1},
		2,
		[]byte{3},
		true,
		"cert:a",
		someJobs{4, []string{"b"}},
		someJobs{5, []string{"c"}},
	}
	golden.Encodings(t, "reports-level1",
		encode(job{r, state, 1, nil, 0, triggers, nil}),
		encode(schedulerList{r, map[string]heartbeat{"id": beat}}))
}
