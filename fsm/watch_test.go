package fsm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

type watchResult struct {
	leases.Batch
	err error
}

// startChanges calls waitForChanges in the background.
func startChanges(t *testing.T, f *FSM, prefix string, from leases.Position) <-chan watchResult {
	t.Helper()
	result := make(chan watchResult, 1)
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		b, err := f.waitForChanges(ctx, prefix, from)
		result <- watchResult{b, err}
	}()
	t.Cleanup(func() { cancel(); <-ended })
	return result
}

// mustBlock checks that the watcher is still waiting. It requires virtual time.
func mustBlock(t *testing.T, result <-chan watchResult) {
	t.Helper()
	synctest.Wait()
	select {
	case a := <-result:
		t.Fatalf("got %+v, %v, want the watcher to wait", a.Batch, a.err)
	default:
	}
}

func TestChangesComeInOrder(t *testing.T) {
	f := replica(t)
	transfer := acquire("a/1")
	transfer.Kind, transfer.Session, transfer.Token, transfer.Successor = table.KindTransfer, leases.ID{1},
		tokens.New(1, 1), leases.ID{2}
	commit(f, acquire("a/1"), acquire("b"),
		table.Op{Kind: table.KindBreak, Epoch: 1, Name: "b", Token: tokens.New(1, 2)}, acquire("b"))
	commit(f, transfer, table.Op{Kind: table.KindBump, Epoch: 2},
		table.Op{Kind: table.KindExpire, Epoch: 2, Name: "b", Token: tokens.New(1, 2)},
		table.Op{Kind: table.KindRelease, Epoch: 2, Name: "a/1", Session: leases.ID{2}, Token: tokens.New(1, 3)})
	all := []string{"2 granted a/1", "3 granted b", "4 broken b", "5 transferred a/1", "7 broken b", "8 released a/1"}
	for _, c := range []struct {
		prefix string
		from   leases.Position
		want   []string
	}{
		{"", at(0, 0), all},
		{"", at(1, 1), all},
		{"", at(1, 3), all[2:]},
		{"", at(1, 5), all[4:]},
		{"", at(2, 6), all[4:]},
		{"a/", at(1, 1), []string{all[0], all[3], all[5]}},
		{"a/1", at(1, 2), []string{all[3], all[5]}},
		{"b", at(1, 1), []string{all[1], all[2], all[4]}},
	} {
		b, err := f.waitForChanges(t.Context(), c.prefix, c.from)
		var got []string
		for _, change := range b.Changes {
			got = append(got, fmt.Sprintf("%d %v %s", change.Revision, change.Kind, change.Name))
		}
		if err != nil || !slices.Equal(got, c.want) || b.At != at(2, 8) {
			t.Errorf("%q since %v: got %q up to %v, %v, want %q up to 2/8", c.prefix, c.from, got, b.At, err, c.want)
		}
	}
}

// Staging is invisible to watchers. The final Import forces them to list again.
func TestImportEndsWatches(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := replica(t)
		commit(f, acquire("a"))
		watcher, ahead := startChanges(t, f, "", at(1, 2)), startChanges(t, f, "", at(9, 9))
		commit(f, part(3, "b"), part(3, "c"), importAll(3, 1))
		mustBlock(t, watcher)
		if now := f.Position(); now != at(1, 2) {
			t.Errorf("after the parts: at %v, want 1/2", now)
		}
		commit(f, importAll(3, 2))
		var missed *leases.MissedError
		want := leases.MissedError{From: at(1, 2), Oldest: at(3, 3), Newest: at(3, 3)}
		if a := <-watcher; !errors.As(a.err, &missed) || *missed != want {
			t.Errorf("got %+v, %v, want %v", a.Batch, a.err, &want)
		}
		mustBlock(t, ahead) // the table may still reach that position
		op := acquire("d")
		op.Epoch = 3
		next := startChanges(t, f, "", at(3, 3))
		commit(f, op)
		if a := <-next; a.err != nil || len(a.Changes) != 1 || a.Changes[0].Name != "d" {
			t.Errorf("from the import on: got %+v, %v, want the grant of d", a.Batch, a.err)
		}
	})
}

func TestResetEndsWatches(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := replica(t)
		commit(f, acquire("a"))
		watcher := startChanges(t, f, "", at(1, 2))
		f.Reset()
		mustBlock(t, watcher) // the empty table may still reach that position
		if now := f.Position(); now != at(0, 0) {
			t.Errorf("after the reset: at %v, want 0/0", now)
		}
		commit(f, bootstrap(), part(3, "b"), importAll(3, 1))
		if a := <-watcher; !errors.Is(a.err, leases.ErrMissed) {
			t.Errorf("got %+v, %v, want %v", a.Batch, a.err, leases.ErrMissed)
		}
	})
}

func TestChangesAreSplitIntoBatches(t *testing.T) {
	f := replica(t)
	var ops []table.Op
	for i := range 2*maxBatch + 100 {
		ops = append(ops, acquire(fmt.Sprintf("a/%04d", i)), acquire(fmt.Sprintf("b/%04d", i)))
	}
	commit(f, ops...)
	now := f.Position()
	for _, c := range []struct {
		prefix string
		want   []int
	}{
		{"a/", []int{maxBatch, maxBatch, 100}},
		{"", []int{maxBatch, maxBatch, maxBatch, maxBatch, 200}},
		{"a/0", []int{maxBatch, 1000 - maxBatch}},
	} {
		var got []int
		revision := uint64(0)
		for from := at(1, 1); from != now; {
			b, err := f.waitForChanges(t.Context(), c.prefix, from)
			if err != nil {
				t.Fatalf("%q since %v: %v", c.prefix, from, err)
			}
			for _, change := range b.Changes {
				if change.Revision <= revision || change.Revision > b.At.Revision {
					t.Fatalf("%q: revision %d after %d, in a batch up to %v", c.prefix, change.Revision, revision, b.At)
				}
				revision = change.Revision
			}
			got, from = append(got, len(b.Changes)), b.At
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%q: got batches of %d, want %d", c.prefix, got, c.want)
		}
	}
}

// The wait also spans an epoch bump.
func TestChangesWaitsForMatchingName(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := replica(t)
		result := startChanges(t, f, "a/", f.Position())
		mustBlock(t, result)
		commit(f, acquire("b"), table.Op{Kind: table.KindBump, Epoch: 2})
		mustBlock(t, result)
		toggle(f, "b", 3)
		mustBlock(t, result)
		toggle(f, "a/1", 1)
		a := <-result
		if a.err != nil || len(a.Changes) != 1 || a.Changes[0].Name != "a/1" || a.At != at(2, 7) {
			t.Errorf("got %+v, %v, want the grant of a/1 at 2/7", a.Batch, a.err)
		}
		// Resume from the last batch, or from before the bump.
		for i, from := range []leases.Position{a.At, at(1, 2)} {
			name := fmt.Sprintf("c/%d", i)
			result = startChanges(t, f, name, from)
			mustBlock(t, result)
			toggle(f, name, 1)
			if a := <-result; a.err != nil || len(a.Changes) != 1 || a.Changes[0].Name != name {
				t.Errorf("since %v: got %+v, %v, want a change of %s", from, a.Batch, a.err, name)
			}
		}
	})
}

// A watcher may resume from a node that was further ahead. It waits until the position is reached
// or becomes impossible.
func TestChangesWaitsForFuturePosition(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := replica(t)
		near, far := startChanges(t, f, "", at(1, 4)), startChanges(t, f, "", at(1, math.MaxUint64))
		bumped := startChanges(t, f, "", at(2, 5))
		toggle(f, "job", 3) // up to 1/4
		mustBlock(t, near)
		toggle(f, "job", 1) // reaches 1/5 rather than 2/5
		if a := <-near; a.err != nil || len(a.Changes) != 1 || a.Changes[0].Revision != 5 {
			t.Errorf("got %+v, %v, want the change at revision 5", a.Batch, a.err)
		}
		mustBlock(t, bumped)
		toggle(f, "job", 1)
		if a := <-bumped; !errors.Is(a.err, leases.ErrMissed) {
			t.Errorf("position from another history: got %v, want %v", a.err, leases.ErrMissed)
		}
		mustBlock(t, far)
		commit(f, table.Op{Kind: table.KindBump, Epoch: 2})
		if a := <-far; !errors.Is(a.err, leases.ErrMissed) {
			t.Errorf("unreached position in an older epoch: got %v, want %v", a.err, leases.ErrMissed)
		}
	})
}

// A recovered cluster continues from an older log in a much higher epoch, so positions in the lost
// part of the log are not in its history.
func TestPositionsLostInRecoveryAreMissed(t *testing.T) {
	f := replica(t)
	toggle(f, "job", 4) // up to 1/5
	commit(f, table.Op{Kind: table.KindBump, Epoch: 1025})
	for _, from := range []leases.Position{
		at(1, 6), at(1, 7), at(1, 100), at(2, 6), at(1024, 6), at(1025, 5), at(0, 5), at(2, 2),
	} {
		_, err := f.waitForChanges(t.Context(), "", from)
		var missed *leases.MissedError
		if !errors.As(err, &missed) || *missed != (leases.MissedError{From: from, Newest: at(1025, 6)}) {
			t.Errorf("since %v: got %v, want it missed, since 0/0 up to 1025/6", from, err)
		}
	}
	toggle(f, "job", 1)
	for _, from := range []leases.Position{at(1, 5), at(1025, 6)} { // these are in the recovered history
		if b, err := f.waitForChanges(t.Context(), "", from); err != nil || len(b.Changes) != 1 || b.At != at(1025, 7) {
			t.Errorf("since %v: got %+v, %v", from, b, err)
		}
	}
}

// A snapshot does not contain the changes that led to it.
func TestRestoreEndsOlderWatches(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ahead, f := replica(t), replica(t)
		toggle(ahead, "job", 9) // up to 1/10
		toggle(f, "job", 3)     // up to 1/4
		waits, waitsFor10, waitsFor12 := startChanges(t, f, "", at(1, 4)), startChanges(t, f, "", at(1, 10)),
			startChanges(t, f, "", at(1, 12))
		mustBlock(t, waits)
		if err := f.Restore(io.NopCloser(bytes.NewReader(snapshotBytes(t, ahead)))); err != nil {
			t.Fatal(err)
		}
		want := leases.MissedError{From: at(1, 4), Oldest: at(1, 10), Newest: at(1, 10)}
		var missed *leases.MissedError
		if a := <-waits; !errors.As(a.err, &missed) || *missed != want {
			t.Errorf("waiting watcher: got %v, want %v", a.err, &want)
		}
		if _, err := f.waitForChanges(t.Context(), "", at(1, 9)); !errors.Is(err, leases.ErrMissed) {
			t.Errorf("since before the snapshot: got %v, want %v", err, leases.ErrMissed)
		}
		if f.Position() != at(1, 10) || f.feed.ring != nil {
			t.Errorf("got position %v and %d changes", f.Position(), len(f.feed.ring))
		}
		mustBlock(t, waitsFor10)
		toggle(f, "job", 3) // up to 1/13
		for from, result := range map[uint64]<-chan watchResult{10: waitsFor10, 12: waitsFor12} {
			if a := <-result; a.err != nil || len(a.Changes) == 0 || a.Changes[0].Revision != from+1 {
				t.Errorf("since revision %d: got %+v, %v, want the next change", from, a.Batch, a.err)
			}
		}
	})
}

func TestIdleWatchReportsProgress(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := replica(t)
		result := startChanges(t, f, "quiet/", at(1, 1))
		for range 3 {
			from := f.Position()
			toggle(f, "job", RetainedChanges/10-1)
			mustBlock(t, result)
			toggle(f, "job", 1)
			want := at(1, from.Revision+RetainedChanges/10)
			if a := <-result; a.err != nil || len(a.Changes) != 0 || a.At != want {
				t.Fatalf("got %+v, %v, want no changes up to %v", a.Batch, a.err, want)
			}
			result = startChanges(t, f, "quiet/", want)
		}
	})
}

func TestWatchStartValidatesPosition(t *testing.T) {
	f := replica(t)
	toggle(f, "job", 3) // up to 1/4
	for from, want := range map[leases.Position]leases.Position{
		{}: at(1, 4), at(1, 1): at(1, 1), at(1, 4): at(1, 4), at(1, 9): at(1, 9), at(2, 9): at(2, 9),
	} {
		if got, err := f.WatchStart(from); got != want || err != nil {
			t.Errorf("from %v: got %v, %v, want %v", from, got, err, want)
		}
	}
	for _, from := range []leases.Position{at(2, 3), at(0, 3)} {
		if _, err := f.WatchStart(from); !errors.Is(err, leases.ErrMissed) {
			t.Errorf("from %v: got %v, want %v", from, err, leases.ErrMissed)
		}
	}
}

func TestChangesEndWithTheContext(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := replica(t)
		cause := errors.New("the watcher has gone")
		for _, from := range []leases.Position{at(1, 1), at(1, math.MaxUint64), at(9, 9)} {
			ctx, cancel := context.WithCancelCause(t.Context())
			time.AfterFunc(time.Hour, func() { cancel(cause) })
			if b, err := f.waitForChanges(ctx, "", from); !errors.Is(err, cause) || len(b.Changes) != 0 {
				t.Errorf("since %v: got %+v, %v, want %v", from, b, err, cause)
			}
		}
	})
}

// Each watcher must get every change once, in order. A lost wakeup makes the test time out.
func TestConcurrentWatchersSeeEveryChange(t *testing.T) {
	const entries, perName = 3000, 4
	f := replica(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	last := at(2, 2+entries) // bootstrap, a bump, and one change each
	var watchers sync.WaitGroup
	for i := range perName {
		for _, prefix := range []string{"", fmt.Sprintf("job/%d", i)} {
			watchers.Go(func() {
				want := entries / perName
				if prefix == "" {
					want = entries
				}
				n, revision := 0, uint64(0)
				for from := at(1, 1); n < want; {
					b, err := f.waitForChanges(ctx, prefix, from)
					if err != nil {
						t.Errorf("%q since %v, after %d changes: %v", prefix, from, n, err)
						return
					}
					for _, c := range b.Changes {
						if c.Revision <= revision {
							t.Errorf("%q: revision %d after %d", prefix, c.Revision, revision)
						}
						n, revision = n+1, c.Revision
					}
					from = b.At
				}
				if n != want || prefix == "" && revision != last.Revision {
					t.Errorf("%q: got %d changes up to revision %d, want %d", prefix, n, revision, want)
				}
			})
		}
	}
	for i := range entries {
		if i == entries/2 {
			commit(f, table.Op{Kind: table.KindBump, Epoch: 2})
		}
		toggle(f, fmt.Sprintf("job/%d", i%perName), 1)
	}
	watchers.Wait()
	if f.Position() != last {
		t.Errorf("got %v, want %v", f.Position(), last)
	}
}

// watch starts watchers for all names and returns a function that stops them.
func watch(t testing.TB, f *FSM, watchers int) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var group sync.WaitGroup
	for range watchers {
		group.Go(func() {
			for from := f.Position(); ; {
				b, err := f.waitForChanges(ctx, "", from)
				switch {
				case errors.Is(err, leases.ErrMissed): // it was too slow
					from = f.Position()
				case err != nil:
					return
				default:
					from = b.At
				}
			}
		})
	}
	return func() { cancel(); group.Wait() }
}
