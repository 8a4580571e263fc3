package drill

import (
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// minReportedGap is the shortest time without new grants that appears in events and timelines.
const minReportedGap = 500 * time.Millisecond

// grantTimes returns the sorted times at which each token first reached its client. A retry that
// returns the same token is not a new grant.
func grantTimes(h history.History) []clock.Instant {
	first := map[tokens.Token]clock.Instant{}
	for _, e := range h.Events {
		if !granted(e) {
			continue
		}
		if at, ok := first[e.Token]; !ok || e.Return.Before(at) {
			first[e.Token] = e.Return
		}
	}
	return slices.Sorted(maps.Values(first))
}

type interval struct{ from, to clock.Instant }

func (i interval) length() time.Duration { return i.to.Sub(i.from) }

// gaps returns the intervals without grants between from and to. grants must be sorted.
func gaps(grants []clock.Instant, from, to clock.Instant) (all []interval) {
	last := from
	for _, at := range grants {
		if at.Before(from) || to.Before(at) {
			continue
		}
		all = append(all, interval{last, at})
		last = at
	}
	return append(all, interval{last, to})
}

func longest(all []interval) (d time.Duration) {
	for _, i := range all {
		d = max(d, i.length())
	}
	return d
}
