package transport_test

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// errEnough is how a test ends a watch.
var errEnough = errors.New("enough")

// sendBatches returns a fake Watch that sends batches and then fails with err, or stays open if err
// is nil.
func sendBatches(
	err error, batches ...leases.Batch,
) func(context.Context, string, leases.Position, func(leases.Batch) error) error {
	return func(ctx context.Context, _ string, _ leases.Position, on func(leases.Batch) error) error {
		for _, b := range batches {
			if err := on(b); err != nil {
				return err
			}
		}
		if err == nil {
			<-ctx.Done()
			err = context.Cause(ctx)
		}
		return err
	}
}

func at(revision uint64) leases.Batch {
	return leases.Batch{At: leases.Position{Epoch: 1, Revision: revision}}
}

// largeBatch is a batch of 64 KiB.
func largeBatch(revision uint64) leases.Batch {
	b := at(revision)
	b.Changes = []leases.Change{
		{Revision: revision, Kind: leases.ChangeGranted, Name: "a", Token: 1, Attributes: make([]byte, 64<<10)},
	}
	return b
}

func TestWatchBatchesRoundTrip(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	from := leases.Position{Epoch: 1, Revision: 5}
	want := []leases.Batch{{At: from}, {At: leases.Position{Epoch: 2, Revision: 9}, Changes: []leases.Change{
		{
			Revision: 6, Kind: leases.ChangeGranted, Name: "jobs/ü", Token: tokens.New(1, 7),
			Owner: leases.Owner{Label: "billing", Site: "aws", Host: "h1", PID: 7}, TTL: 15 * time.Second,
			Attributes: []byte{0, 255}, AcquiredAt: time.UnixMilli(1_700_000_000_123),
		},
		{
			Revision: 7, Kind: leases.ChangeTransferred, Name: "jobs/ü", Token: tokens.New(1, 7),
			Next: tokens.New(1, 8), TTL: time.Second,
		},
		{Revision: 9, Kind: leases.ChangeBroken, Name: "jobs/a", Token: 3, Free: true},
	}}}
	b := &backend{watch: func(
		ctx context.Context, prefix string, p leases.Position, on func(leases.Batch) error,
	) error {
		if prefix != "jobs/" || p != from {
			t.Errorf("the backend got a request for the changes of %q since %v", prefix, p)
		}
		return sendBatches(nil, want...)(ctx, prefix, p, on)
	}}
	var got []leases.Batch
	err := dial(t, transport.DialConfig{Addrs: []string{serve(t, b).addr}}).Watch(ctx, "jobs/", from,
		func(b leases.Batch) error {
			if got = append(got, b); len(got) == len(want) {
				return errEnough
			}
			return nil
		})
	if err != errEnough || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v and %v, want %+v and the error of its function", got, err, want)
	}
}

func TestEveryKindOfChangeCrossesTheWire(t *testing.T) {
	kind := leases.ChangeGranted
	for ; !strings.HasPrefix(kind.String(), "change "); kind++ {
		name := "CHANGE_KIND_" + strings.ToUpper(kind.String())
		if got := coorddv1.ChangeKind_value[name]; got != int32(kind) {
			t.Errorf("%v is %d on the wire, want %d", kind, got, kind)
		}
	}
	if int(kind) != len(coorddv1.ChangeKind_name) {
		t.Errorf("the wire knows %d kinds, package leases %d", len(coorddv1.ChangeKind_name)-1, kind-1)
	}
}

func TestWatchReportsWhyItEnded(t *testing.T) {
	missed := &leases.MissedError{
		From: leases.Position{Epoch: 1, Revision: 1}, Oldest: leases.Position{Epoch: 1, Revision: 50},
		Newest: leases.Position{Epoch: 1, Revision: 90},
	}
	for _, c := range []struct {
		name     string
		end      func(n *node, conn *transport.Conn, cancel func())
		err      error // returned by the backend
		want     error
		wantText string
	}{
		{
			"its context ends", func(_ *node, _ *transport.Conn, cancel func()) { cancel() }, nil, context.Canceled,
			"watch stopped",
		},
		{
			"the connection is closed", func(_ *node, conn *transport.Conn, _ func()) { go conn.Close() }, nil,
			leases.ErrClosed, "connection is no longer usable",
		},
		{
			"the server is closed", func(n *node, _ *transport.Conn, _ func()) { n.stop() }, nil,
			leases.ErrUnavailable, "node is shutting down",
		},
		{"it falls behind", nil, missed, leases.ErrMissed, "list the leases again"},
		{"the node is closed", nil, leases.ErrClosed, leases.ErrUnavailable, "node is shutting down"},
		{
			"the node stops", nil, &leases.UnavailableError{Reason: "n1 is stopping"}, leases.ErrUnavailable,
			"n1 is stopping",
		},
		{"the node has a fault", nil, errors.New("boom"), leases.ErrUnavailable, "boom"},
	} {
		t.Run(c.name, func(t *testing.T) {
			b, started := &backend{watch: sendBatches(c.err, at(5), at(6))}, make(chan struct{}, 2)
			n := serve(t, b)
			conn := dial(t, transport.DialConfig{Addrs: []string{n.addr}})
			ctx, cancel := context.WithCancel(timeout(t, 20*time.Second))
			defer cancel()
			var received []leases.Batch
			ended := make(chan error, 1)
			go func() {
				ended <- conn.Watch(ctx, "", leases.Position{Epoch: 1, Revision: 1}, func(b leases.Batch) error {
					received = append(received, b)
					started <- struct{}{}
					return nil
				})
			}()
			within(t, "the first batch", started)
			within(t, "the second batch", started)
			if c.end != nil {
				c.end(n, conn, cancel)
			}
			err := within(t, "the end of the watch", ended)
			if !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.wantText) {
				t.Errorf("got %v, want %v containing %q", err, c.want, c.wantText)
			}
			if c.want != leases.ErrUnavailable && errors.Is(err, leases.ErrUnavailable) ||
				errors.Is(err, leases.ErrUnknownOutcome) {
				t.Errorf("got %v, which wrongly matches unavailable or unknown outcome", err)
			}
			if !reflect.DeepEqual(received, []leases.Batch{at(5), at(6)}) {
				t.Errorf("got %v before the error, want both batches", received)
			}
			if got := (*leases.MissedError)(nil); c.err == missed && (!errors.As(err, &got) || *got != *missed) {
				t.Errorf("got %#v, want %#v", err, missed)
			}
		})
	}
}

func TestNextWatchPrefersAnotherNode(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	n := newNetwork()
	var called []string
	names := []string{"n1:1", "n2:1", "n3:1"}
	var mu sync.Mutex
	errs := map[string]error{} // each node's rejection
	for i, name := range names {
		b := &backend{}
		b.watch = func(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
			mu.Lock()
			called = append(called, name)
			err := errs[name]
			mu.Unlock()
			if err != nil {
				return err
			}
			return sendBatches(&leases.UnavailableError{Reason: name + " breaks"}, at(uint64(10*i)))(ctx,
				prefix, from, on)
		}
		n.point(name, serve(t, b).addr)
	}
	c := dial(t, transport.DialConfig{Addrs: names, Network: n})
	watch := func(want error, nodes ...string) {
		t.Helper()
		called = nil
		err := c.Watch(ctx, "", leases.Position{Epoch: 1, Revision: 3}, func(leases.Batch) error { return nil })
		if !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
		if !slices.Equal(called, nodes) {
			t.Errorf("called %q, want %q", called, nodes)
		}
	}
	watch(leases.ErrUnavailable, "n1:1")
	watch(leases.ErrUnavailable, "n2:1")
	watch(leases.ErrUnavailable, "n1:1")
	// If one node lacks the history, the others are tried.
	missed := &leases.MissedError{
		From: leases.Position{Epoch: 1, Revision: 3}, Oldest: leases.Position{Epoch: 1, Revision: 7},
		Newest: leases.Position{Epoch: 1, Revision: 9},
	}
	errs["n2:1"] = missed
	watch(leases.ErrUnavailable, "n2:1", "n3:1")
	errs["n1:1"] = &leases.UnavailableError{Reason: "starting"}
	errs["n3:1"] = missed
	watch(leases.ErrMissed, "n1:1", "n2:1", "n3:1")
	errs["n2:1"], errs["n3:1"] = errs["n1:1"], errs["n1:1"]
	err := c.Watch(ctx, "", leases.Position{}, nil)
	if !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "no available node") ||
		!strings.Contains(err.Error(), "n1:1, n2:1, n3:1 (starting)") {
		t.Errorf("all nodes starting: got %v, want unavailable with the cause", err)
	}
}

func TestWatchFindsAReachableNode(t *testing.T) {
	t.Parallel()
	c := dial(t, transport.DialConfig{Addrs: []string{ports.Address(t), hungAddr(t), serve(t, &backend{}).addr}})
	received := 0
	if err := c.Watch(timeout(t, 20*time.Second), "", leases.Position{}, func(b leases.Batch) error {
		received++
		return errEnough
	}); err != errEnough || received != 1 {
		t.Errorf("got %v after %d batches, want one of the third node", err, received)
	}
}

// A timeout discards the link for new calls, but a running watch keeps it.
func TestWatchOutlivesACallThatHangs(t *testing.T) {
	more := make(chan leases.Batch)
	b := &backend{
		watch: func(ctx context.Context, _ string, _ leases.Position, on func(leases.Batch) error) error {
			on(at(1))
			select {
			case b := <-more:
				on(b)
			case <-ctx.Done():
			}
			return context.Cause(ctx)
		},
		get: func(ctx context.Context, _ string) (leases.State, error) {
			<-ctx.Done()
			return leases.State{}, leases.ErrUnknownOutcome
		},
	}
	c := dial(t, transport.DialConfig{Addrs: []string{serve(t, b).addr}})
	received, ended := make(chan leases.Batch, 2), make(chan error, 1)
	go func() {
		ended <- c.Watch(timeout(t, 20*time.Second), "", leases.Position{}, func(b leases.Batch) error {
			if received <- b; b.At == at(2).At {
				return errEnough
			}
			return nil
		})
	}()
	within(t, "the first batch", received)
	if _, err := c.Get(timeout(t, 50*time.Millisecond), "a"); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("Get: got %v, want unavailable", err)
	}
	more <- at(2)
	if err := within(t, "the end of the watch", ended); err != errEnough {
		t.Errorf("got %v, want the watch to continue", err)
	}
}

func TestSlowWatcherDoesNotBlockOthers(t *testing.T) {
	ctx := timeout(t, 60*time.Second)
	const fills = 200 // far more batches than the buffers hold
	missed := &leases.MissedError{Newest: leases.Position{Epoch: 1, Revision: fills}}
	called := make(chan uint64, 2*fills)
	b := &backend{watch: func(
		ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error,
	) error {
		for r := range uint64(fills) {
			if prefix == "slow" {
				called <- r
			}
			if err := on(largeBatch(r)); err != nil {
				return err
			}
		}
		return missed
	}}
	conn := dial(t, transport.DialConfig{Addrs: []string{serve(t, b).addr}}) // they share a connection
	reading, entered := make(chan struct{}), make(chan struct{}, fills)
	slow, slowReceived := make(chan error, 1), 0
	go func() {
		slow <- conn.Watch(ctx, "slow", leases.Position{}, func(leases.Batch) error {
			slowReceived++
			entered <- struct{}{}
			<-reading
			return nil
		})
	}()
	within(t, "the slow reader's first batch", entered)
	for range 3 {
		received := 0
		if err := conn.Watch(ctx, "", leases.Position{}, func(leases.Batch) error {
			received++
			return nil
		}); !errors.Is(err, leases.ErrMissed) || received != fills {
			t.Fatalf("concurrent watch: got %d batches and %v, want all %d", received, err, fills)
		}
		if _, err := conn.Get(ctx, "a"); err == nil || !errors.Is(err, leases.ErrUnavailable) { // the fake has no name
			t.Fatalf("concurrent call: got %v", err)
		}
	}
	if n := len(called); n == fills {
		t.Error("the slow watcher applied no backpressure")
	}
	select {
	case err := <-slow:
		t.Fatalf("the slow reader has ended: %v", err)
	default:
	}
	close(reading)
	if err := within(t, "the slow reader's end", slow); !errors.Is(err, leases.ErrMissed) || slowReceived != fills {
		t.Errorf("slow watcher: got %v after %d batches, want ErrMissed after %d", err, slowReceived, fills)
	}
}

func TestWatchesAreLimited(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	n := serve(t, &backend{}, withLimits(server.Limits{UnaryAcquires: 1, Watches: 2}))
	conn := dial(t, transport.DialConfig{Addrs: []string{n.addr}})
	watching, stop := context.WithCancel(ctx)
	started, ended := make(chan struct{}), make(chan error, 2)
	for range 2 {
		go func() {
			ended <- conn.Watch(watching, "", leases.Position{}, func(leases.Batch) error {
				started <- struct{}{}
				return nil
			})
		}()
	}
	within(t, "a watch", started)
	within(t, "a watch", started)
	err := conn.Watch(ctx, "", leases.Position{}, nil)
	if exhausted := (*leases.ExhaustedError)(nil); !errors.As(err, &exhausted) || exhausted.Limit != 2 ||
		exhausted.Resource != "watches" {
		t.Errorf("one watch too many: got %v, want an error that names the limit of 2", err)
	}
	stop()
	for range 2 {
		within(t, "the watch's end", ended)
	}
	eventually(t, "there is room again", func() bool {
		return conn.Watch(ctx, "", leases.Position{}, func(leases.Batch) error { return errEnough }) == errEnough
	})
}

func TestConnCloseEndsAConnectingWatch(t *testing.T) {
	c := dial(t, transport.DialConfig{Addrs: []string{hungAddr(t)}})
	ended := make(chan error, 1)
	go func() { ended <- c.Watch(context.Background(), "", leases.Position{}, nil) }()
	c.Close()
	if err := within(t, "the end of the watch", ended); !errors.Is(err, leases.ErrClosed) {
		t.Errorf("got %v, want closed", err)
	}
}

func TestIdleWatchLastsUntilPartition(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		more, ended := make(chan leases.Batch), make(chan struct{})
		b := &backend{watch: func(ctx context.Context, _ string, _ leases.Position, on func(leases.Batch) error) error {
			defer close(ended)
			on(at(1))
			for {
				select {
				case b := <-more:
					on(b)
				case <-ctx.Done():
					return context.Cause(ctx)
				}
			}
		}}
		defer serveOn(t, f.Host("n1"), b)()
		n := newNetwork()
		n.Network = f.Host("client")
		c, err := transport.Dial(transport.DialConfig{Addrs: []string{"n1:7420"}, Network: n})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		received, watched := make(chan leases.Batch), make(chan error, 1)
		if _, err := c.List(t.Context(), "", "", 1); err != nil {
			t.Fatal(err)
		}
		time.Sleep(50 * time.Second) // less than the idle timeout
		go func() {
			watched <- c.Watch(t.Context(), "", leases.Position{},
				func(b leases.Batch) error { received <- b; return nil })
		}()
		<-received
		for i := range 3 {
			time.Sleep(time.Hour)
			more <- at(uint64(i))
			<-received
		}
		if dials := strings.Fields(n.dialed()); len(dials) != 1 {
			t.Errorf("dialed %v, want one connection all the time", dials)
		}
		start := time.Now()
		f.Partition([]string{"client"}, []string{"n1"})
		<-ended
		if took := time.Since(start); took > 10*time.Second {
			t.Errorf("the node dropped the watch after %v, want at most 10s", took)
		}
		if err := <-watched; !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("got %v, want unavailable", err)
		}
		if took := time.Since(start); took > 15*time.Second {
			t.Errorf("the client noticed after %v, want at most 15s", took)
		}
	})
}

// Close ends all waiting calls and withdraws the attempts that the node generated.
func TestServerCloseEndsWaitingCalls(t *testing.T) {
	const each = 100
	b := &backend{}
	var arrived atomic.Int32
	k := logAttempts(b, func(ctx context.Context) error {
		arrived.Add(1)
		<-ctx.Done()
		return errLostGrant
	})
	n := serve(t, b)
	c := rawClient(t, n)
	ctx := timeout(t, 60*time.Second)
	started, closed := make(chan struct{}, 2*each), make(chan struct{})
	watches, idle, acquires, sessionAcquires := make(chan error, each), make(chan error, each), make(chan error, each),
		make(chan error, each)
	conn := dial(t, transport.DialConfig{Addrs: []string{n.addr}})
	for i := range each {
		go func() {
			watches <- conn.Watch(ctx, "", leases.Position{}, func(leases.Batch) error {
				started <- struct{}{}
				return nil
			})
		}()
		go func() {
			stream, err := c.Watch(ctx, &coorddv1.WatchRequest{})
			if err == nil {
				_, err = stream.Recv()
				started <- struct{}{}
				<-closed // stop reading until the server has closed
			}
			for err == nil {
				_, err = stream.Recv()
			}
			idle <- wire.FromGRPC(err)
		}()
		go func() {
			_, err := c.Acquire(ctx, &coorddv1.AcquireRequest{Name: fmt.Sprint(i), TtlMs: 5000, WaitMs: 1<<32 - 1})
			acquires <- err
		}()
	}
	for range each / 10 {
		s := open(t, nil, n.addr)
		for range 10 {
			go func() {
				_, err := s.Acquire(ctx, acquireRequest("a"))
				sessionAcquires <- err
			}()
		}
	}
	for range 2 * each {
		within(t, "the watches", started)
	}
	eventually(t, "all acquires wait", func() bool { return arrived.Load() == 2*each })
	n.stop()
	close(closed)
	for range each {
		for what, ended := range map[string]<-chan error{"a watch": watches, "a watch that is not read": idle} {
			if err := within(t, what, ended); !errors.Is(err, leases.ErrUnavailable) ||
				!strings.Contains(err.Error(), "node is shutting down") {
				t.Fatalf("%s: got %v, want a shutdown error", what, err)
			}
		}
		for what, ended := range map[string]<-chan error{"an acquire": acquires, "a session acquire": sessionAcquires} {
			if err := within(t, what, ended); !errors.Is(err, leases.ErrUnknownOutcome) {
				t.Fatalf("%s: got %v, want an unknown outcome", what, err)
			}
		}
	}
	if granted, withdrawn := k.counts(); granted != each || withdrawn != each {
		t.Errorf("%d leases are left and %d attempts withdrawn, want %d of each", granted, withdrawn, each)
	}
	if err := n.Close(t.Context()); err != nil {
		t.Errorf("the second Close: %v", err)
	}
}

func TestStalledWatchersDoNotBlockServerClose(t *testing.T) {
	t.Parallel()
	full := make(chan struct{}, 1)
	n := serve(t,
		&backend{watch: func(ctx context.Context, _ string, _ leases.Position, on func(leases.Batch) error) error {
			for r := uint64(0); ; r++ {
				if err := on(largeBatch(r)); err != nil {
					return err
				}
				if r == 10 {
					full <- struct{}{}
				}
			}
		}})
	for range 5 {
		stream, err := rawClient(t, n).Watch(timeout(t, 60*time.Second), &coorddv1.WatchRequest{})
		if err != nil {
			t.Fatal(err)
		}
		within(t, "the flood", full)
		defer stream.CloseSend()
	}
	n.stop()
}
