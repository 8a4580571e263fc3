package node

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
)

// A node without a table has no position to watch from. Position zero would skip changes.
func TestWatchFailsBeforeBootstrap(t *testing.T) {
	t.Parallel()
	n, err := New(Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true})
	if err != nil {
		t.Fatal(err)
	}
	defer shutDown(t, n)
	events := func(leases.Batch) error { t.Error("unexpected batch"); return nil }
	if err := n.Watch(t.Context(), "", leases.Position{}, events); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("a member of no cluster: got %v, want %v", err, leases.ErrUnavailable)
	}
	n.watches.watchCtx = t.Context()
	if err := n.Watch(t.Context(), "", leases.Position{}, events); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("a member without a table: got %v, want %v", err, leases.ErrUnavailable)
	}
}

// After a restart, history starts at the snapshot. Watchers from before it must list again.
func TestWatchAfterARestart(t *testing.T) {
	t.Parallel()
	data := filepath.Join(t.TempDir(), "data")
	n := startSingle(t, data)
	before := n.fsm.Position()
	populate(t, n)
	shutDown(t, n)
	n = startSingle(t, data)
	defer shutDown(t, n)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	none := func(leases.Batch) error { return nil }
	var missed *leases.MissedError
	if err := n.Watch(ctx, "", before, none); !errors.As(err, &missed) {
		t.Fatalf("from before the snapshot: got %v, want %v", err, leases.ErrMissed)
	}
	p, err := n.List(ctx, "", "", 10)
	if err != nil || len(p.Leases) != 3 {
		t.Fatalf("list: got %v, %v, want three leases", p, err)
	}
	if missed.From != before || missed.Newest != p.At || missed.Oldest.Revision <= before.Revision ||
		missed.Oldest.Revision >= p.At.Revision {
		t.Errorf("got %+v, want retained history up to %v", missed, p.At)
	}
	// Two grants and one release follow the snapshot.
	stop := errors.New("stop")
	var kinds []leases.ChangeKind
	err = n.Watch(ctx, "", missed.Oldest, func(b leases.Batch) error {
		for _, c := range b.Changes {
			kinds = append(kinds, c.Kind)
		}
		if b.At == p.At {
			return stop
		}
		return nil
	})
	want := []leases.ChangeKind{leases.ChangeGranted, leases.ChangeGranted, leases.ChangeReleased}
	if !errors.Is(err, stop) || !slices.Equal(kinds, want) {
		t.Errorf("from the snapshot on: got %v, %v, want %v", kinds, err, want)
	}
	// Resume from the list's position.
	c := client.New(n)
	defer c.Close(ctx)
	events := make(chan leases.Change, 10)
	watching := make(chan error, 1)
	watched, end := context.WithCancel(ctx)
	go func() {
		watching <- n.Watch(watched, "n", p.At, func(b leases.Batch) error {
			for _, c := range b.Changes {
				events <- c
			}
			return nil
		})
	}()
	for _, name := range []string{"other", "new"} {
		l, err := c.Acquire(ctx, name)
		if err != nil {
			t.Fatal(err)
		}
		if err := l.Release(ctx); err != nil {
			t.Error(err)
		}
	}
	for _, kind := range []leases.ChangeKind{leases.ChangeGranted, leases.ChangeReleased} {
		select {
		case c := <-events:
			if c.Name != "new" || c.Kind != kind {
				t.Errorf("got %+v, want that new was %v", c, kind)
			}
		case <-ctx.Done():
			t.Fatal("no change received")
		}
	}
	end()
	if err := <-watching; !errors.Is(err, context.Canceled) {
		t.Errorf("canceled: got %v, want %v", err, context.Canceled)
	}
}
