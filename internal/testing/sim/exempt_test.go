package sim

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// exempt lists the counterexamples that have no entry in ruleCases, with the reason.
var exempt = []struct{ labels, reason string }{
	{
		"S18 S19 S42 S43 S51 S52 S55",
		"these rules also apply without an arbiter; the nodetest and node tests disable them",
	},
	{"S20", "nothing to disable: nodes have no setting for L"},
	{"S84", "markers are not simulated; see recovery.pml and stores_test.go in nodetest"},
	{"S22", "nothing to disable: renewals carry no TTL"},
	{"S23", "the simulator is sequential; a node checks and extends a deadline under one lock"},
	{"S24", "an assumption: no two processes run under one name"},
	{"S44", "shards never fill up here; the lease table and lessor tests use small shards"},
	{"S48 S54", "variants of S47 that need real connections; tested with whole nodes"},
	{"S77", "nothing to disable: only leaders write the candidates; see candidates.pml"},
	{"S50", "considered and left out of the protocol"},
	{"S53", "streams are not simulated; the lessor tests cover replaced acquire requests"},
	{"S81 S82 S83", "nothing to disable; see package proof and TestPublicTokenIsNotACredential in nodetest"},
	{"S28 S29 S30 S36 S37", "these concern designs for delegation that were not chosen; see delegation.pml"},
	{"S38", "an assumption: clock rates differ by at most ρ"},
	{"S88", "run records are not simulated; see runs.pml and once_test.go in nodetest"},
	{"S91", "disk writes are not simulated; see overlap_test.go in raftgroup"},
	{"S93 S98 S99 S102", "run records are not simulated; see runs.pml and the runstore tests"},
	{"V6", "an optimization that skips a grace period"},
	{"V9", "log entry size is not simulated; the lease table tests cover multipart imports"},
	{"V17 V18 V19", "arbiter throughput is not simulated; see capacity_test.go in nodetest"},
	{"V27", "a stop is a crash, which is simulated; see removal_test.go in nodetest"},
	{"V28", "connections are not simulated, and the rule only loses messages; see one_way_test.go in nodetest"},
	{"V31", "a holder may renew at any time, and the rule only picks one; see early_renewal_test.go in nodetest"},
	{"V41", "disk writes are not simulated, and any election is allowed; see failing_parts_test.go in nodetest"},
	{"V10", "known and accepted costs"},
	{"V11", "log recovery is not simulated; see TestSoleVoterWithoutWindowTakesOver in authority"},
}

// counterexamples returns the S and V labels in the protocol rationale.
func counterexamples(t *testing.T) map[string]bool {
	t.Helper()
	text, err := os.ReadFile("../../../docs/design/protocol-rationale.md")
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]bool{}
	for _, m := range regexp.MustCompile(`(?m)^\*\*([SV]\d+)\.`).FindAllStringSubmatch(string(text), -1) {
		all[m[1]] = true
	}
	if len(all) < 73 {
		t.Fatalf("found %d counterexamples, want at least 73 (S1 to S62 and V1 to V11)", len(all))
	}
	return all
}

// Every arbiter rule needs a test case, and every counterexample a test case or an exemption.
func TestEveryRuleAndCounterexampleIsCovered(t *testing.T) {
	found := map[rules.Rule]bool{}
	open := counterexamples(t)
	known := counterexamples(t)
	closed := func(by, labels string) {
		for _, label := range strings.Fields(labels) {
			delete(open, label)
			if regexp.MustCompile(`^[SV]\d+$`).MatchString(label) && !known[label] {
				t.Errorf("%s cites %s, which is not in docs/design/protocol-rationale.md", by, label)
			}
		}
	}
	for _, n := range ruleCases {
		if found[n.rule] {
			t.Errorf("%s is listed twice", n.name)
		}
		found[n.rule] = true
		closed(n.name, n.labels)
	}
	for r := rules.TakeoverPromise; r <= rules.ReplaceInherits; r++ {
		if !found[r] {
			t.Errorf("rule %d has no entry in ruleCases", r)
		}
	}
	for _, e := range exempt {
		for _, label := range strings.Fields(e.labels) {
			if !open[label] {
				t.Errorf("%s is exempt but already covered", label)
			}
		}
		closed("an exemption", e.labels)
	}
	for label := range open {
		t.Errorf("%s has neither a test case nor an exemption", label)
	}
}
