package drill

import (
	"context"
	"errors"
	"testing"
)

// The runner has no cluster, so any step that still ran would panic or record an event.
func TestScenariosStopAfterAFailedStep(t *testing.T) {
	failure := errors.New("failed step")
	for _, sc := range scenarios {
		r := staging("n1 A", "n2 A", "n3 B", "n4 B")
		r.events = newEventLog(&manualClock{}, nil)
		s := &script{runner: r, ctx: context.Background(), err: failure}
		sc.run(s)
		if events, _, _ := r.events.read(); s.err != failure || len(events) > 0 {
			t.Errorf("%s: got %v and events %v, want only the first failure", sc.Name, s.err, events)
		}
	}
}
