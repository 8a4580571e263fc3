package drill

import (
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// seconds converts seconds to instants.
func seconds(all ...float64) (times []clock.Instant) {
	for _, s := range all {
		times = append(times, clock.Instant(s*float64(time.Second)))
	}
	return times
}

func TestLongestGapWithinRange(t *testing.T) {
	grants := seconds(1, 2, 5, 5.5, 9)
	for _, tt := range []struct {
		name     string
		from, to float64
		want     time.Duration
	}{
		{"whole range", 0, 10, 3500 * time.Millisecond},
		{"between two grants", 2.5, 4.5, 2 * time.Second},
		{"starting between grants", 2.5, 6, 2500 * time.Millisecond},
		{"ending between grants", 5, 7, 1500 * time.Millisecond},
		{"after the last grant", 9, 20, 11 * time.Second},
	} {
		edges := seconds(tt.from, tt.to)
		if got := longest(gaps(grants, edges[0], edges[1])); got != tt.want {
			t.Errorf("%s: got %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestGrantTimesCountEachTokenOnce(t *testing.T) {
	c := &manualClock{}
	r := history.NewRecorder(c)
	attempt := leases.NewID()
	acquire := func(o history.Outcome, token int) {
		end := r.Begin(history.Event{Kind: history.Acquire, Client: "a", Name: "x", Attempt: attempt})
		c.advance(time.Second)
		end(o, tokenOf(token), nil)
	}
	acquire(history.Held, 0)
	acquire(history.Done, 7)    // at 2 s
	acquire(history.Done, 7)    // a retry
	acquire(history.Unknown, 8) // the client never learns of this grant
	acquire(history.Done, 9)    // at 5 s
	r.Begin(history.Event{Kind: history.Renew, Client: "a", Name: "x", Token: 9})(history.Done, 0, nil)
	if got, want := grantTimes(r.History()), seconds(2, 5); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
