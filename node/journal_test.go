package node

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func TestJournalRecordsEachTransitionOnce(t *testing.T) {
	history := []authority.Transition{
		{Epoch: 1, Mode: authority.Raft, Node: "n1", Reason: authority.Bootstrap},
		{Epoch: 2, Mode: authority.Fallback, Node: "n2", Reason: authority.Takeover},
		{Epoch: 3, Mode: authority.Importing, Node: "n3", Reason: authority.Failback},
		{Epoch: 3, Mode: authority.Raft, Node: "n3", Reason: authority.Imported},
		{Epoch: 4, Mode: authority.Fallback, Node: "n1", Reason: authority.Handover},
	}
	var j journal
	var got []string
	look := func(from, to int) {
		for _, e := range j.changes(history[from:to]) {
			got = append(got, fmt.Sprint(e.Epoch, " ", e.Mode, " ", e.Reason, " by ", e.By))
		}
	}
	look(0, 0) // nothing was read yet
	look(0, 1) // predates startup
	look(0, 1)
	look(0, 4)
	look(0, 4)
	look(2, 5) // the history was truncated
	want := []string{
		"2 fallback takeover by n2", "3 importing failback by n3", "3 raft imported by n3", "4 fallback handover by n1",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestJournalRateLimitsGrants(t *testing.T) {
	var j journal
	now := clock.Instant(100 * refillInterval)
	grants := func(n int) {
		for i := range n {
			j.recordGrantAt(&leases.Lease{Name: fmt.Sprint("job", i), Token: tokens.Token(4<<32 + i + 1)}, now)
		}
	}
	grants(grantBurst + 7)
	if first := j.granted.next[0]; first.Lease != "job0" || first.Epoch != 4 || first.Token != 4<<32+1 ||
		first.Kind != EventGrant {
		t.Errorf("got %+v, want the lease and its token", first)
	}
	for _, c := range []struct {
		after                         time.Duration
		granted, recorded, suppressed int
	}{
		{0, 0, grantBurst, 0},
		{time.Second, 5, 0, 0},
		{refillInterval, 1, 1, 12},
		{0, 9, 0, 0},
		{3 * refillInterval, 4, 3, 10},
	} {
		now = now.Add(c.after)
		grants(c.granted)
		recorded, suppressed := 0, 0
		for _, e := range j.granted.take(now) {
			if suppressed += e.More; e.More == 0 {
				recorded++
			}
		}
		if recorded != c.recorded || suppressed != c.suppressed {
			t.Errorf("after %v: got %d recorded and %d suppressed, want %d and %d",
				c.after, recorded, suppressed, c.recorded, c.suppressed)
		}
	}
}

func TestJournalRateLimitsStaleTokens(t *testing.T) {
	j := journal{lastStale: map[string]clock.Instant{}}
	now := clock.Instant(100 * refillInterval)
	recorded := func(leases int) (n int) {
		for i := range leases {
			for range 3 {
				if j.allowStale(fmt.Sprint("job", i), now) {
					n++
				}
			}
		}
		return n
	}
	for _, c := range []struct {
		after        time.Duration
		leases, want int
	}{{0, 1, 1}, {refillInterval - 1, 1, 0}, {1, 1, 1}, {0, 1000, staleBurst - 1}, {refillInterval, 1000, 1}} {
		now = now.Add(c.after)
		if got := recorded(c.leases); got != c.want {
			t.Errorf("after %v: got %d events for %d leases, want %d", c.after, got, c.leases, c.want)
		}
	}
}

// A week of client-triggered events with maximum-length names on nine members evicts nothing.
func TestJournalIsNotFlooded(t *testing.T) {
	if race.Enabled {
		t.Skip("single-goroutine bulk work")
	}
	const members = 9
	r := topicsync.New(topicsync.Config{Self: peers.Member{ID: "n1"}, Journal: journalLimits(topics.DefaultLimits())})
	var now clock.Instant
	total := 0
	note := func(e Event) {
		total++
		payload, err := json.Marshal(e)
		if err == nil {
			_, err = r.PublishReserved(topics.Journal, payload, 0)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	note(Event{Kind: EventAuthority, Epoch: 2, Mode: "fallback", By: "n1", Reason: "takeover"})
	long := strings.Repeat("<", leases.MaxName-8)
	label := strings.Repeat("<", leases.MaxLabel)
	var all [members]journal
	for i := range all {
		all[i].lastStale = map[string]clock.Instant{}
	}
	for minute := range int(journalAge / time.Minute) {
		now = clock.Instant(minute) * clock.Instant(time.Minute)
		r.Tick(now)
		for i := range all {
			j := &all[i]
			for k := range 3 {
				lease := fmt.Sprintf("%s%08d", long, 3*minute+k)
				j.recordGrantAt(&leases.Lease{
					Name: lease, Token: 1, Owner: leases.Owner{Label: label, Site: label, Host: label},
				}, now)
				if j.allowStale(lease, now) {
					note(Event{Kind: EventStale, Lease: lease, Key: label})
				}
			}
			for _, e := range j.granted.take(now) {
				note(e)
			}
		}
	}
	if kept := r.Topics()[0].Messages; kept != total || total < 2000 {
		t.Errorf("%d of %d are kept, want all", kept, total)
	}
	r.Tick(now.Add(2 * time.Hour))
	if kept := r.Topics()[0].Messages; kept == total {
		t.Error("no event expired")
	}
}
