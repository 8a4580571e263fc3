package transport_test

import (
	"bytes"
	"context"
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	memberpeers "github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// somePut has every field.
func somePut() checkpoints.Put {
	return checkpoints.Put{
		Key: someKey, Token: tokens.New(3, 7), Writer: checkpoints.Writer{7, 8}, N: 1 << 50,
		Data: []byte{0, 255, '\n'}, Context: gappedContext, Read: tokens.New(2, 1),
	}
}

func someVersion(actor int, data []byte) checkpoints.Version {
	return checkpoints.Version{Dot: dot(actor, 9), Value: checkpoints.Value{
		Token: tokens.New(3, 7), Writer: checkpoints.Writer{byte(actor + 1)}, N: 4, Data: data, Node: "n1",
		Site: "aws", At: 1_700_000_000_123,
	}}
}

func someView() checkpoints.View {
	winner, gone := someVersion(0, []byte("half")), someVersion(1, nil)
	gone.Value.Deleted = true
	return checkpoints.View{
		Key: someKey, Winner: &winner, Others: []checkpoints.Version{gone, someVersion(2, []byte("a third"))},
		Context: gappedContext, N: 4,
	}
}

func TestCheckpointCallsRoundTrip(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	s := &store{}
	c := dialStores(t, s).Checkpoints()

	deletion := somePut()
	deletion.Delete, deletion.Data = true, nil
	// nothing was read
	first := checkpoints.Put{Key: someKey, Token: 1, Proof: leases.Proof{8}, Writer: checkpoints.Writer{1}, N: 1}
	for _, p := range []checkpoints.Put{somePut(), deletion, first} {
		for _, want := range []memberpeers.Confirmation{memberpeers.TwoSites, memberpeers.Local, memberpeers.All} {
			receipt := memberpeers.Receipt{
				Dot: dot(1, 5), Context: p.Next(dot(1, 5)), Confirmed: want, Missing: []string{"n2", "n3"},
			}
			s.put = func(
				_ context.Context, got checkpoints.Put, wanted memberpeers.Confirmation,
			) (memberpeers.Receipt, error) {
				if !reflect.DeepEqual(got, p) || wanted != want {
					t.Errorf("the backend got %+v, to be confirmed by %v, want %+v by %v", got, wanted, p, want)
				}
				return receipt, nil
			}
			if got, err := c.Put(ctx, p, want); err != nil || !reflect.DeepEqual(got, receipt) {
				t.Errorf("Put: got %+v, %v, want %+v", got, err, receipt)
			}
		}
	}

	drop := checkpoints.Drop{Key: someKey, Token: 7, Proof: leases.Proof{8}, Dots: []vclock.Dot{dot(1, 9), dot(2, 9)}}
	dropped := memberpeers.Receipt{Context: gappedContext, Confirmed: memberpeers.All} // a drop creates no version
	s.drop = func(_ context.Context, got checkpoints.Drop, want memberpeers.Confirmation) (memberpeers.Receipt, error) {
		if !reflect.DeepEqual(got, drop) || want != memberpeers.All {
			t.Errorf("the backend got a request to drop %v, by %v", got, want)
		}
		return dropped, nil
	}
	if got, err := c.Drop(ctx, drop, memberpeers.All); err != nil || !reflect.DeepEqual(got, dropped) {
		t.Errorf("Drop: got %+v, %v, want %+v", got, err, dropped)
	}

	for _, found := range []checkpoints.ReadResult{
		{View: someView(), Complete: true},
		{View: someView(), Missing: []string{"n3"}},
		{View: checkpoints.View{Key: someKey}},
	} {
		reading := checkpoints.ReadRequest{Complete: found.Complete, Seen: found.View.Context}
		s.get = func(_ context.Context, k checkpoints.Key, r checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
			if k != someKey || !reflect.DeepEqual(r, reading) {
				t.Errorf("the backend got a request for %v, %+v, want %+v", k, r, reading)
			}
			return found, nil
		}
		if got, err := c.Get(ctx, someKey, reading); err != nil || !reflect.DeepEqual(got, found) {
			t.Errorf("Get: got %+v, %v, want %+v", got, err, found)
		}
	}

	full := someView()
	bare := checkpoints.View{Key: someKey, Context: gappedContext, N: 4}
	for _, v := range append([]checkpoints.Version{*full.Winner}, full.Others...) {
		v.Value.Data = nil
		if v.Dot == full.Winner.Dot {
			bare.Winner = &v
		} else {
			bare.Others = append(bare.Others, v)
		}
	}
	listing := checkpoints.ListRequest{
		Prefix: "jobs/", After: checkpoints.Key{Lease: "jobs/a", Name: "z"}, Limit: 7, Deleted: true,
	}
	next := checkpoints.Key{Lease: "jobs/ü", Name: "progress"}
	s.list = func(_ context.Context, l checkpoints.ListRequest) (checkpoints.Page, error) {
		if l != listing {
			t.Errorf("the backend got a request to list %+v", l)
		}
		return checkpoints.Page{Entries: []checkpoints.ListEntry{{View: full, Bytes: 4}}, Next: next}, nil
	}
	want := checkpoints.Page{Entries: []checkpoints.ListEntry{{View: bare, Bytes: 4}}, Next: next}
	if got, err := c.List(ctx, listing); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("List: got %+v, %v, want %+v, without data", got, err, want)
	}

	s.watch = func(_ context.Context, prefix string, on func(*checkpoints.View) error) error {
		if prefix != "jobs/" {
			t.Errorf("the backend got a request to watch %q", prefix)
		}
		for _, v := range []*checkpoints.View{&full, nil, &bare} {
			if err := on(v); err != nil {
				return err
			}
		}
		return leases.ErrClosed
	}
	var received []*checkpoints.View
	err := c.Watch(ctx, "jobs/", func(v *checkpoints.View) error { received = append(received, v); return nil })
	if !errors.Is(err, leases.ErrUnavailable) || !reflect.DeepEqual(received, []*checkpoints.View{&full, nil, &bare}) {
		t.Errorf("Watch: got %v and %+v, want all three updates and then unavailable", err, received)
	}
}

func TestOnlyTransientCheckpointErrorsAreRetried(t *testing.T) {
	ctx := timeout(t, 60*time.Second)
	receipt := memberpeers.Receipt{
		Dot: dot(1, 5), Context: somePut().Next(dot(1, 5)), Confirmed: memberpeers.Local, Missing: []string{"n2", "n3"},
	}
	for _, want := range []error{
		&checkpoints.StaleError{Lease: "jobs/ü", Token: 5, Known: 7},
		&checkpoints.StaleError{Lease: "jobs/ü", Token: 5},
		&memberpeers.UnconfirmedError{Receipt: receipt},
		&leases.InvalidError{Field: "n", Value: "0", Want: "1 to 5"},
		&leases.ExhaustedError{Resource: "bytes in a checkpoint value", Limit: 9, Flag: "--checkpoint-value-bytes"},
	} {
		s, other := &store{}, &store{}
		s.put = func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
			return memberpeers.Receipt{}, want
		}
		s.drop = func(context.Context, checkpoints.Drop, memberpeers.Confirmation) (memberpeers.Receipt, error) {
			return memberpeers.Receipt{}, want
		}
		c := dialStores(t, s, other).Checkpoints()
		_, put := c.Put(ctx, somePut(), memberpeers.All)
		_, drop := c.Drop(ctx, checkpoints.Drop{Key: someKey, Dots: []vclock.Dot{dot(0, 1)}}, memberpeers.All)
		for what, err := range map[string]error{"Put": put, "Drop": drop} {
			if !reflect.DeepEqual(err, want) {
				t.Errorf("%s: got %#v, want %#v", what, err, want)
			}
		}
		if n := other.takeCalls(); n != 0 {
			t.Errorf("%v: made %d calls to another node, want none", want, n)
		}
	}
	// These errors are retried at another node.
	for _, want := range []error{
		&memberpeers.BehindError{Missing: []string{"n2"}}, &leases.UnavailableError{Reason: "cannot verify the token"},
		leases.ErrUnknownOutcome, leases.ErrClosed, errors.New("boom"),
	} {
		s, other := &store{}, &store{}
		s.put = func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
			return memberpeers.Receipt{}, want
		}
		s.get = func(context.Context, checkpoints.Key, checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
			return checkpoints.ReadResult{}, want
		}
		c := dialStores(t, s, other).Checkpoints()
		if _, err := c.Put(ctx, somePut(), memberpeers.All); err != nil || other.takeCalls() != 1 {
			t.Errorf("Put after %v: got %v, want the response of the other node", want, err)
		}
		if _, err := dialStores(t, s, other).Checkpoints().Get(ctx, someKey, checkpoints.ReadRequest{}); err != nil ||
			other.takeCalls() != 1 {
			t.Errorf("Get after %v: got %v, want the response of the other node", want, err)
		}
		alone := dialStores(t, s).Checkpoints()
		_, put := alone.Put(ctx, somePut(), memberpeers.All)
		_, get := alone.Get(ctx, someKey, checkpoints.ReadRequest{})
		if unknown := errors.Is(want, leases.ErrUnknownOutcome) || errors.Is(want, leases.ErrClosed) ||
			want.Error() == "boom"; errors.Is(put, leases.ErrUnknownOutcome) != unknown {
			t.Errorf("Put after %v alone: got %v, want an unknown outcome: %v", want, put, unknown)
		}
		if errors.Is(get, leases.ErrUnknownOutcome) || get == nil {
			t.Errorf("Get after %v alone: got %v, want an error other than an unknown outcome", want, get)
		}
		if behind := (*memberpeers.BehindError)(nil); errors.Is(want, memberpeers.ErrBehind) &&
			(!errors.As(get, &behind) || behind.Missing[0] != "n2") {
			t.Errorf("Get after %v alone: got %#v", want, get)
		}
	}
}

func TestUnknownOutcomeSurvivesFailedRetries(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	lost := &store{put: func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
		return memberpeers.Receipt{}, leases.ErrUnknownOutcome
	}}
	definite := &store{put: func(
		context.Context, checkpoints.Put, memberpeers.Confirmation,
	) (memberpeers.Receipt, error) {
		return memberpeers.Receipt{}, &leases.UnavailableError{Reason: "starting"}
	}}
	for name, stores := range map[string][]*store{"before": {lost, definite}, "after": {definite, lost}} {
		if _, err := dialStores(t, stores...).Checkpoints().Put(ctx, somePut(), memberpeers.All); !errors.Is(err,
			leases.ErrUnknownOutcome) {
			t.Errorf("%s: got %v, want an unknown outcome", name, err)
		}
	}
}

func TestPutIsRetriedUnchangedAfterLostResponse(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	var got []checkpoints.Put
	note := func(
		err error,
	) func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
		return func(_ context.Context, p checkpoints.Put, want memberpeers.Confirmation) (memberpeers.Receipt, error) {
			got = append(got, p)
			return memberpeers.Receipt{Dot: dot(0, 1), Confirmed: want}, err
		}
	}
	c := dialStores(t, &store{put: note(leases.ErrUnknownOutcome)}, &store{put: note(nil)}).Checkpoints()
	if _, err := c.Put(ctx, somePut(), memberpeers.All); err != nil || len(got) != 2 ||
		!reflect.DeepEqual(got[0], got[1]) || !reflect.DeepEqual(got[0], somePut()) {
		t.Errorf("got %v, and the nodes %+v, want the same Put twice", err, got)
	}
	got = nil
	if _, err := c.Put(ctx, somePut(), memberpeers.All); err != nil || len(got) != 1 {
		t.Errorf("next Put: got %v at %d nodes, want only the node that responded", err, len(got))
	}
}

// Errors travel in a size-limited header, so the client must rebuild a long context.
func TestUnconfirmedErrorRestoresLongContext(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	p := somePut()
	p.Context = wide(1000)
	missing := make([]string, 500)
	for i := range missing {
		missing[i] = strings.Repeat("n", 63)
	}
	s := &store{put: func(
		_ context.Context, p checkpoints.Put, _ memberpeers.Confirmation,
	) (memberpeers.Receipt, error) {
		return memberpeers.Receipt{}, &memberpeers.UnconfirmedError{
			Receipt: memberpeers.Receipt{
				Dot: dot(2, 5), Context: p.Next(dot(2, 5)), Confirmed: memberpeers.Local, Missing: missing,
			},
		}
	}}
	_, err := dialStores(t, s).Checkpoints().Put(ctx, p, memberpeers.All)
	var stored *memberpeers.UnconfirmedError
	if !errors.As(err, &stored) || !stored.Receipt.Context.Equal(p.Next(dot(2, 5))) || stored.Receipt.Dot != dot(2, 5) {
		t.Fatalf("got %v, want it unconfirmed, with the context of the next Put", err)
	}
	if n := len(stored.Receipt.Missing); n < 10 || n > 40 {
		t.Errorf("got %d names, want some", n)
	}
}

// The size tests use virtual time, so that slow encoding cannot trigger the per-node timeout.
func TestLargestCheckpointFitsInAMessage(t *testing.T) {
	value := bytes.Repeat([]byte{1}, checkpoints.MaxValue)
	v := checkpoints.View{Key: someKey, Context: wide(checkpoints.MaxContext)}
	for i := range 32 {
		version := someVersion(0, value)
		version.Value.Writer[1] = byte(i)
		if i == 0 {
			v.Winner = &version
		} else {
			v.Others = append(v.Others, version)
		}
	}
	taken := 0
	s := &store{
		get: func(context.Context, checkpoints.Key, checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
			return checkpoints.ReadResult{View: v}, nil
		},
		watch: func(_ context.Context, _ string, on func(*checkpoints.View) error) error { return on(&v) },
		put: func(_ context.Context, p checkpoints.Put, _ memberpeers.Confirmation) (memberpeers.Receipt, error) {
			taken += len(p.Data) + p.Context.Len()
			return memberpeers.Receipt{Dot: dot(0, 1), Context: p.Context}, nil
		},
	}
	inVirtualTime(t, func(t *testing.T, conn *transport.Conn) {
		ctx, c := t.Context(), conn.Checkpoints()
		for range 2 {
			if f, err := c.Get(ctx, someKey, checkpoints.ReadRequest{}); err != nil || len(f.View.Others) != 31 ||
				len(f.View.Others[30].Value.Data) != len(value) {
				t.Errorf("Get: got %d others, %v, want all 31", len(f.View.Others), err)
			}
		}
		if err := c.Watch(ctx, "", func(got *checkpoints.View) error {
			if len(got.Others) != 31 {
				t.Errorf("Watch: got %d others, want all 31", len(got.Others))
			}
			return errEnough
		}); err != errEnough {
			t.Errorf("Watch: got %v", err)
		}
		p := somePut()
		p.Data, p.Context = value, wide(checkpoints.MaxContext)
		if r, err := c.Put(ctx, p, memberpeers.Local); err != nil ||
			taken != checkpoints.MaxValue+checkpoints.MaxContext || !r.Context.Equal(p.Context) {
			t.Errorf("Put: got %v, and the node %d bytes and intervals", err, taken)
		}
	}, s)
}

func TestFullCheckpointPageFitsInAMessage(t *testing.T) {
	listed := make([]checkpoints.ListEntry, checkpoints.MaxPage)
	for i := range listed {
		listed[i] = checkpoints.ListEntry{View: someView(), Bytes: 5}
		listed[i].Context = wide(150)
	}
	s := &store{list: func(context.Context, checkpoints.ListRequest) (checkpoints.Page, error) {
		return checkpoints.Page{Entries: listed}, nil
	}}
	inVirtualTime(t, func(t *testing.T, conn *transport.Conn) {
		if p, err := conn.Checkpoints().List(t.Context(),
			checkpoints.ListRequest{Limit: checkpoints.MaxPage}); err != nil || len(p.Entries) != checkpoints.MaxPage {
			t.Errorf("got %d keys, %v", len(p.Entries), err)
		}
	}, s)
}

// Publish is not redirected, because a retry without an ID would duplicate the message.
func TestClosingNodeRedirectsUnconfirmedWrites(t *testing.T) {
	t.Parallel()
	ctx := timeout(t, 30*time.Second)
	started := make(chan string, 4)
	alone := func(ctx context.Context, what string) (memberpeers.Receipt, error) {
		started <- what
		<-ctx.Done()
		return memberpeers.Receipt{}, &memberpeers.UnconfirmedError{
			Receipt: memberpeers.Receipt{Dot: dot(0, 1), Confirmed: memberpeers.Local, Missing: []string{"n2"}},
		}
	}
	n := serve(t, &backend{}, withCheckpoints(&store{
		put: func(ctx context.Context, _ checkpoints.Put, _ memberpeers.Confirmation) (memberpeers.Receipt, error) {
			return alone(ctx, "put")
		},
		drop: func(ctx context.Context, _ checkpoints.Drop, _ memberpeers.Confirmation) (memberpeers.Receipt, error) {
			return alone(ctx, "drop")
		},
	}), withTopics(&topicStore{publish: func(
		ctx context.Context, _ topics.Publish, _ memberpeers.Confirmation,
	) (memberpeers.Receipt, error) {
		return alone(ctx, "publish")
	}}))
	c := dial(t, transport.DialConfig{Addrs: []string{n.addr, serve(t, &backend{}, withCheckpoints(&store{})).addr}})
	cc := clientConn(t, n.addr, nil)
	calls := map[string]func() error{
		"Put": func() error { _, err := c.Checkpoints().Put(ctx, somePut(), memberpeers.TwoSites); return err },
		"Drop": func() error {
			_, err := c.Checkpoints().Drop(ctx, checkpoints.Drop{Key: someKey, Dots: []vclock.Dot{dot(1, 1)}},
				memberpeers.TwoSites)
			return err
		},
		"PutCheckpoint": func() error { return invoke(ctx, cc, "PutCheckpoint", goodStateRequests()["PutCheckpoint"]) },
		"Publish":       func() error { return invoke(ctx, cc, "Publish", goodStateRequests()["Publish"]) },
	}
	type end struct {
		call string
		err  error
	}
	ends := make(chan end, len(calls))
	for name, call := range calls {
		go func() { ends <- end{name, call()} }()
	}
	for range calls {
		within(t, "a call", started)
	}
	n.stop()
	for range calls {
		switch e := within(t, "a call's end", ends); e.call {
		case "Put", "Drop":
			if e.err != nil {
				t.Errorf("%s: got %v, want success at the other node", e.call, e.err)
			}
		case "PutCheckpoint":
			if !errors.Is(e.err, leases.ErrUnknownOutcome) || !strings.Contains(e.err.Error(), "shutting down") ||
				!strings.Contains(e.err.Error(), "n2") || !strings.Contains(e.err.Error(), "); retry at another node") {
				t.Errorf("%s: got %v, want the cause and the next step", e.call, e.err)
			}
		case "Publish":
			if !errors.Is(e.err, memberpeers.ErrUnconfirmed) {
				t.Errorf("%s: got %v, want %v", e.call, e.err, memberpeers.ErrUnconfirmed)
			}
		}
	}
}
