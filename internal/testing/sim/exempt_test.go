package sim

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/rules"
)

// exempt are the holes of docs/design/protocol-rationale.md that no need closes, and why. Rows of
// one reason are together; docs/design/testing.md has them for people.
var exempt = []struct{ of, why string }{
	{"S18 S19 S42 S43 S51 S52 S55", "a cluster without an arbiter has the rule too, so whole nodes are tested, with a switch: internal/testing/nodetest and package node"},
	{"S22", "there is nothing to switch off: no message and no op of a renewal carries a TTL"},
	{"S23", "here one thing happens after the other; a node checks and moves under one lock, and its tests run with the race detector"},
	{"S24", "an assumption: no two processes run under one name"},
	{"S44", "four names fit into every shard here; what does not fit is tested with small shards, in packages leases and node"},
	{"S48 S54", "of S47, by whomever it is sent or withdrawn: copies and connections are tested with whole nodes"},
	{"S50", "weighed and left out of the protocol"},
	{"S53", "there are no streams here; claims that are displaced are tested with package node"},
	{"S26 S27 S28 S29 S30 S31 S32 S33 S34 S35 S36 S37 S38", "section 9, which is not built"},
	{"V6", "not needed: it spares a grace"},
	{"V9", "how long an entry of the log takes is not simulated; the parts of an import are tested with package leases"},
	{"V10", "costs that are known and left"},
	{"V11", "no log is recovered here: TestStrandedLeader of package authority"},
}

// holes are the numbers of docs/design/protocol-rationale.md.
func holes(t *testing.T) map[string]bool {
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
		t.Fatalf("got %d holes, want the 62 of S and the 11 of V, or more", len(all))
	}
	return all
}

// No rule of the protocol with an arbiter is without a need, and no hole that was found is
// without one, or a reason.
func TestNeeds(t *testing.T) {
	found := map[rules.Rule]bool{}
	open := holes(t)
	known := holes(t)
	closed := func(by, of string) {
		for _, hole := range strings.Fields(of) {
			delete(open, hole)
			if regexp.MustCompile(`^[SV]\d+$`).MatchString(hole) && !known[hole] {
				t.Errorf("%s is of %s, which docs/design/protocol-rationale.md does not have", by, hole)
			}
		}
	}
	for _, n := range needs {
		if found[n.rule] {
			t.Errorf("%s is there twice", n.name)
		}
		found[n.rule] = true
		closed(n.name, n.of)
	}
	for r := rules.TakeoverPromise; r <= rules.HandoverReclaims; r++ {
		if !found[r] {
			t.Errorf("rule %d is not there", r)
		}
	}
	for _, e := range exempt {
		for _, hole := range strings.Fields(e.of) {
			if !open[hole] {
				t.Errorf("%s is exempt, and closed by a need or exempt twice", hole)
			}
		}
		closed("an exemption", e.of)
	}
	for hole := range open {
		t.Errorf("%s is closed by no need, and has no reason for that", hole)
	}
}
