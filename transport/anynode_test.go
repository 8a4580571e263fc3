package transport_test

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	memberpeers "github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// inVirtualTime runs f with a connection to one node per store. It closes store.freed at the end.
func inVirtualTime(t *testing.T, f func(t *testing.T, c *transport.Conn), all ...*store) {
	bubble.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		var addrs []string
		for i, s := range all {
			host := network.Host("n" + string(rune('1'+i)))
			defer serveOn(t, host, &backend{}, withCheckpoints(s))()
			addrs = append(addrs, host.Name()+":7420")
			s.freed = make(chan struct{})
		}
		defer func() {
			for _, s := range all {
				close(s.freed)
			}
		}()
		c, err := transport.Dial(transport.DialConfig{Addrs: addrs, Network: network.Host("client")})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		f(t, c)
	})
}

// After one timeout at a hung node, later calls start at another node.
func TestCallsSkipHungNodes(t *testing.T) {
	hung := func() *store {
		s := &store{}
		hang := func() error { <-s.freed; return leases.ErrUnknownOutcome }
		s.put = func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
			return memberpeers.Receipt{}, hang()
		}
		s.get = func(context.Context, checkpoints.Key, checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
			return checkpoints.ReadResult{}, hang()
		}
		s.watch = func(context.Context, string, func(*checkpoints.View) error) error { return hang() }
		return s
	}
	calls := map[string]func(ctx context.Context, c checkpoints.Backend) error{
		"Put": func(ctx context.Context, c checkpoints.Backend) error {
			_, err := c.Put(ctx, somePut(), memberpeers.Local)
			return err
		},
		"Get": func(ctx context.Context, c checkpoints.Backend) error {
			_, err := c.Get(ctx, someKey, checkpoints.ReadRequest{})
			return err
		},
		"a complete Get": func(ctx context.Context, c checkpoints.Backend) error {
			_, err := c.Get(ctx, someKey, checkpoints.ReadRequest{Complete: true})
			return err
		},
		"Watch": func(ctx context.Context, c checkpoints.Backend) error {
			if err := c.Watch(ctx, "", func(*checkpoints.View) error { return errEnough }); err != errEnough {
				return err
			}
			return nil
		},
	}
	for name, call := range calls {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, conn *transport.Conn) {
				ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
				defer cancel()
				if err := call(ctx, conn.Checkpoints()); err != nil {
					t.Errorf("the first call: %v", err)
				}
			}, hung(), hung(), &store{})
			// Calls with short deadlines also reach the third node eventually.
			inVirtualTime(t, func(t *testing.T, conn *transport.Conn) {
				var err error
				for range 3 {
					ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
					err = call(ctx, conn.Checkpoints())
					cancel()
				}
				if err != nil {
					t.Errorf("the third call: %v", err)
				}
				began := time.Now()
				if err := call(t.Context(), conn.Checkpoints()); err != nil || time.Since(began) > time.Second {
					t.Errorf("the fourth call: got %v after %v, want a response immediately", err, time.Since(began))
				}
			}, hung(), hung(), &store{})
		})
	}
}

func TestPartialResultsArriveBeforeTheDeadline(t *testing.T) {
	receipt := memberpeers.Receipt{
		Dot: dot(1, 5), Context: gappedContext, Confirmed: memberpeers.Local, Missing: []string{"n2"},
	}
	found := checkpoints.ReadResult{View: someView(), Missing: []string{"n2"}}
	slow := func() *store {
		return &store{
			put: func(ctx context.Context, _ checkpoints.Put, _ memberpeers.Confirmation) (memberpeers.Receipt, error) {
				<-ctx.Done()
				return receipt, &memberpeers.UnconfirmedError{Receipt: receipt}
			},
			get: func(
				ctx context.Context, _ checkpoints.Key, _ checkpoints.ReadRequest,
			) (checkpoints.ReadResult, error) {
				<-ctx.Done()
				return found, nil
			},
		}
	}
	for _, limit := range []time.Duration{500 * time.Millisecond, 2 * time.Second, 4 * time.Second, time.Minute} {
		inVirtualTime(t, func(t *testing.T, conn *transport.Conn) {
			c := conn.Checkpoints()
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			var stored *memberpeers.UnconfirmedError
			if _, err := c.Put(ctx, somePut(), memberpeers.All); !errors.As(err, &stored) ||
				!reflect.DeepEqual(stored.Receipt, receipt) {
				t.Errorf("Put within %v: got %v, want it unconfirmed with its receipt", limit, err)
			}
		}, slow())
		second := slow()
		inVirtualTime(t, func(t *testing.T, conn *transport.Conn) {
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			began := time.Now()
			f, err := conn.Checkpoints().Get(ctx, someKey, checkpoints.ReadRequest{Complete: true})
			if err != nil || !reflect.DeepEqual(f, found) || second.takeCalls() != 1 {
				t.Errorf("Get within %v: got %+v, %v, want a partial result after trying both nodes", limit, f, err)
			}
			if took := time.Since(began); took > limit || took < limit-2*wire.ResponseMargin && took < limit*4/5 {
				t.Errorf("Get within %v: it took %v", limit, took)
			}
		}, slow(), second)
	}
}

func TestIncompleteReadIsRetriedAtAnotherNode(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	whole, part := checkpoints.ReadResult{View: someView(), Complete: true}, checkpoints.ReadResult{
		View: checkpoints.View{Key: someKey}, Missing: []string{"n3"},
	}
	result := func(f checkpoints.ReadResult) *store {
		return &store{get: func(
			context.Context, checkpoints.Key, checkpoints.ReadRequest,
		) (checkpoints.ReadResult, error) {
			return f, nil
		}}
	}
	reading := checkpoints.ReadRequest{Complete: true}
	if f, err := dialStores(t, result(part), result(whole)).Checkpoints().Get(ctx, someKey, reading); err != nil ||
		!reflect.DeepEqual(f, whole) {
		t.Errorf("got %+v, %v, want the complete one", f, err)
	}
	failing := &store{get: func(
		context.Context, checkpoints.Key, checkpoints.ReadRequest,
	) (checkpoints.ReadResult, error) {
		return checkpoints.ReadResult{}, leases.ErrClosed
	}}
	if f, err := dialStores(t, result(part), failing).Checkpoints().Get(ctx, someKey, reading); err != nil ||
		!reflect.DeepEqual(f, part) {
		t.Errorf("got %+v, %v, want the partial result", f, err)
	}
}

// stream is a streaming call that any node can serve.
type stream func(ctx context.Context, c *transport.Conn, on func() error) error

func streams() map[string]stream {
	return map[string]stream{
		"Watch": func(ctx context.Context, c *transport.Conn, on func() error) error {
			return c.Checkpoints().Watch(ctx, "", func(*checkpoints.View) error { return on() })
		},
		"Subscribe": func(ctx context.Context, c *transport.Conn, on func() error) error {
			return c.Topics().Subscribe(ctx, "stock", vclock.Context{}, true, func(topics.Event) error { return on() })
		},
	}
}

// withStreams makes watches and subscriptions send n items of the given size and then fail with
// err. If err is nil, they stay open.
func withStreams(n, bytes int, err error, note func()) func(*server.Config) {
	flow := func(ctx context.Context, emit func() error) error {
		note()
		for range n {
			if err := emit(); err != nil {
				return err
			}
		}
		if err == nil {
			<-ctx.Done()
			return context.Cause(ctx)
		}
		return err
	}
	v := someView()
	v.Winner.Value.Data = make([]byte, bytes)
	return func(cfg *server.Config) {
		cfg.Checkpoints = &store{watch: func(ctx context.Context, _ string, on func(*checkpoints.View) error) error {
			return flow(ctx, func() error { return on(&v) })
		}}
		cfg.Topics = &topicStore{subscribe: func(
			ctx context.Context, _ string, _ vclock.Context, _ bool, on func(topics.Event) error,
		) error {
			return flow(ctx, func() error {
				return on(topics.Event{
					Position: gappedContext, Message: &topics.Message{
						Topic: "stock", Dot: dot(0, 1), Payload: make([]byte, bytes),
					},
				})
			})
		}}
	}
}

func TestStreamsRotateNodesAfterFailure(t *testing.T) {
	ctx := timeout(t, 60*time.Second)
	for name, stream := range streams() {
		for how, err := range map[string]error{
			"closed": leases.ErrClosed, "stopping": &leases.UnavailableError{Reason: "stopping"},
			"a fault": errors.New("boom"),
		} {
			var called []int
			var addrs []string
			for i := range 3 {
				addrs = append(addrs,
					serve(t, &backend{}, withStreams(2, 10, err, func() { called = append(called, i) })).addr)
			}
			c := dial(t, transport.DialConfig{Addrs: append([]string{ports.Address(t)}, addrs...)})
			for range 4 {
				received := 0
				if err := stream(ctx, c, func() error { received++; return nil }); !errors.Is(err,
					leases.ErrUnavailable) || errors.Is(err, leases.ErrUnknownOutcome) || received != 2 {
					t.Errorf("%s, %s: got %v after %d, want unavailable after 2", name, how, err, received)
				}
			}
			if !slices.Equal(called, []int{0, 1, 2, 0}) {
				t.Errorf("%s, %s: called %v, want one after another", name, how, called)
			}
		}
	}
}

func TestStreamsReportWhyTheyEnded(t *testing.T) {
	for name, stream := range streams() {
		for how, end := range map[string]struct {
			do   func(n *node, c *transport.Conn, cancel func())
			want error
		}{
			"its context ends": {
				func(_ *node, _ *transport.Conn, cancel func()) { cancel() }, context.Canceled,
			},
			"the connection is closed": {func(_ *node, c *transport.Conn, _ func()) { go c.Close() }, leases.ErrClosed},
			"the server is closed": {
				func(n *node, _ *transport.Conn, _ func()) { n.stop() }, leases.ErrUnavailable,
			},
		} {
			ctx, cancel := context.WithCancel(timeout(t, 20*time.Second))
			n := serve(t, &backend{}, withStreams(1, 10, nil, func() {}))
			c := dial(t, transport.DialConfig{Addrs: []string{n.addr}})
			started, ended := make(chan struct{}, 1), make(chan error, 1)
			go func() { ended <- stream(ctx, c, func() error { started <- struct{}{}; return nil }) }()
			within(t, "the start", started)
			end.do(n, c, cancel)
			if err := within(t, "the end", ended); !errors.Is(err, end.want) {
				t.Errorf("%s, %s: got %v, want %v", name, how, err, end.want)
			}
			cancel()
			c.Close()
			if err := stream(timeout(t, time.Second), c, nil); !errors.Is(err, leases.ErrClosed) {
				t.Errorf("%s afterwards: got %v, want closed", name, err)
			}
		}
		c := dial(t,
			transport.DialConfig{Addrs: []string{serve(t, &backend{}, withStreams(2, 10, nil, func() {})).addr}})
		if err := stream(timeout(t, 20*time.Second), c, func() error { return errEnough }); err != errEnough {
			t.Errorf("%s stopped by its callback: got %v", name, err)
		}
	}
}

func TestSlowStreamDoesNotBlockOthers(t *testing.T) {
	many := tier.Size(100, 300) // more than the flow control windows hold
	for name, stream := range streams() {
		ctx := timeout(t, 60*time.Second)
		c := dial(t, transport.DialConfig{
			Addrs: []string{serve(t, &backend{}, withStreams(many, 60<<10, leases.ErrClosed, func() {})).addr},
		})
		reading, entered, slow := make(chan struct{}), make(chan struct{}, many), make(chan error, 1)
		go func() {
			slow <- stream(ctx, c, func() error { entered <- struct{}{}; <-reading; return nil })
		}()
		within(t, "the slow reader's start", entered)
		received := 0
		if err := stream(ctx, c, func() error { received++; return nil }); !errors.Is(err, leases.ErrUnavailable) ||
			received != many {
			t.Errorf("concurrent %s: got %d and %v, want all %d", name, received, err, many)
		}
		select {
		case err := <-slow:
			t.Errorf("%s: the slow reader has ended: %v", name, err)
		default:
		}
		close(reading)
		if err := within(t, "the slow reader's end", slow); !errors.Is(err, leases.ErrUnavailable) ||
			len(entered) != many-1 {
			t.Errorf("%s, slow: got %v after %d, want all %d", name, err, len(entered)+1, many)
		}
	}
}

func TestNoCallsReachAnotherCluster(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	for name, id := range otherClusters {
		theirs, topicsFake := &store{}, &topicStore{}
		other := serve(t, &backend{}, reportingCluster(id), withCheckpoints(theirs), withTopics(topicsFake))
		mine := serve(t, &backend{}, withCheckpoints(&store{}))
		n := newNetwork()
		n.point("coordd:1", mine.addr)
		conn := dial(t, transport.DialConfig{Addrs: []string{"coordd:1"}, Network: n})
		c := conn.Checkpoints()
		if _, err := c.Put(ctx, somePut(), memberpeers.Local); err != nil {
			t.Fatal(err)
		}
		n.point("coordd:1", other.addr)
		mine.stop()
		c.List(ctx, checkpoints.ListRequest{Limit: 1}) // lets the client notice the reconnect
		theirs.takeCalls()
		_, put := c.Put(ctx, somePut(), memberpeers.Local)
		_, drop := c.Drop(ctx, checkpoints.Drop{Key: someKey, Dots: []vclock.Dot{dot(0, 1)}}, memberpeers.Local)
		_, get := c.Get(ctx, someKey, checkpoints.ReadRequest{})
		_, list := c.List(ctx, checkpoints.ListRequest{Limit: 1})
		watch := c.Watch(ctx, "", func(*checkpoints.View) error { return errEnough })
		subscribe := conn.Topics().Subscribe(ctx, "stock", vclock.Context{}, false, nil)
		called := theirs.takeCalls() + topicsFake.takeCalls()
		if name == "impostor" && (put != nil || watch != errEnough || called != 6) {
			t.Errorf("with an impostor: got %v and %v, and %d calls", put, watch, called)
		}
		for what, err := range map[string]error{
			"Put": put, "Drop": drop, "Get": get, "List": list, "Watch": watch, "Subscribe": subscribe,
		} {
			if name == "honest" && !errors.Is(err, leases.ErrWrongCluster) {
				t.Errorf("%s: got %v, want the wrong cluster", what, err)
			}
		}
		if name == "honest" && called != 0 {
			t.Errorf("the other cluster was called %d times", called)
		}
	}
}

// malformedStateServer returns malformed checkpoint and topic responses.
type malformedStateServer struct {
	coorddv1.UnimplementedCheckpointsServer
	coorddv1.UnimplementedTopicsServer
	version *coorddv1.CheckpointVersion
	context string
}

func (s *malformedStateServer) checkpoint() *coorddv1.Checkpoint {
	return &coorddv1.Checkpoint{Lease: "a", Key: "b", Winner: s.version, Context: s.context}
}

func (s *malformedStateServer) PutCheckpoint(
	context.Context, *coorddv1.PutCheckpointRequest,
) (*coorddv1.PutCheckpointResponse, error) {
	return &coorddv1.PutCheckpointResponse{Receipt: &coorddv1.Receipt{Dot: s.version.GetDot(), Context: s.context}}, nil
}

func (s *malformedStateServer) GetCheckpoint(
	context.Context, *coorddv1.GetCheckpointRequest,
) (*coorddv1.GetCheckpointResponse, error) {
	return &coorddv1.GetCheckpointResponse{Checkpoint: s.checkpoint()}, nil
}

func (s *malformedStateServer) ListCheckpoints(
	context.Context, *coorddv1.ListCheckpointsRequest,
) (*coorddv1.ListCheckpointsResponse, error) {
	return &coorddv1.ListCheckpointsResponse{Checkpoints: []*coorddv1.Checkpoint{s.checkpoint()}}, nil
}

func (s *malformedStateServer) WatchCheckpoints(
	_ *coorddv1.WatchCheckpointsRequest, stream grpc.ServerStreamingServer[coorddv1.WatchCheckpointsResponse],
) error {
	return stream.Send(&coorddv1.WatchCheckpointsResponse{Checkpoint: s.checkpoint()})
}

func (s *malformedStateServer) Subscribe(
	_ *coorddv1.SubscribeRequest, stream grpc.ServerStreamingServer[coorddv1.SubscribeResponse],
) error {
	return stream.Send(&coorddv1.SubscribeResponse{
		Position: s.context, Message: &coorddv1.Message{Id: s.version.GetDot()},
	})
}

func (s *malformedStateServer) ListTopics(
	context.Context, *coorddv1.ListTopicsRequest,
) (*coorddv1.ListTopicsResponse, error) {
	return &coorddv1.ListTopicsResponse{Topics: []*coorddv1.TopicStatus{{Topic: "stock", Position: s.context}}}, nil
}

func TestMalformedStateResponsesAreRejected(t *testing.T) {
	ctx := timeout(t, 60*time.Second)
	good := func() *coorddv1.CheckpointVersion {
		return &coorddv1.CheckpointVersion{Dot: dot(0, 1).String(), Writer: leases.NewID().String(), Token: 1, N: 1}
	}
	for name, s := range map[string]*malformedStateServer{
		"malformed context": {version: good(), context: "1.!"},
		"oversized context": {version: good(), context: wide(wire.MaxPosition + 1).String()},
		"malformed dot":     {version: &coorddv1.CheckpointVersion{Dot: "a:0", Writer: leases.NewID().String()}},
	} {
		c := dialFake(t, &malformedServer{}, func(server *grpc.Server) {
			coorddv1.RegisterCheckpointsServer(server, s)
			coorddv1.RegisterTopicsServer(server, s)
		})
		_, get := c.Checkpoints().Get(ctx, someKey, checkpoints.ReadRequest{})
		_, list := c.Checkpoints().List(ctx, checkpoints.ListRequest{Limit: 1})
		watch := c.Checkpoints().Watch(ctx, "", func(*checkpoints.View) error { return nil })
		subscribe := c.Topics().Subscribe(ctx, "stock", vclock.Context{}, true, func(topics.Event) error { return nil })
		for what, err := range map[string]error{"Get": get, "List": list, "Watch": watch, "Subscribe": subscribe} {
			if !errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrInvalid) ||
				!strings.Contains(err.Error(), "malformed response") {
				t.Errorf("%s: %s: got %v, want unavailable", name, what, err)
			}
		}
		if _, err := c.Checkpoints().Put(ctx, somePut(), memberpeers.Local); !errors.Is(err,
			leases.ErrUnknownOutcome) || errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%s: Put: got %v, want an unknown outcome: it may have been made", name, err)
		}
		if _, err := c.Topics().Topics(ctx, ""); s.context != "" && !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("%s: Topics: got %v, want unavailable", name, err)
		}
	}
}

func TestMissingServicesAreUnavailable(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	c := dial(t, transport.DialConfig{Addrs: []string{serve(t, &backend{}).addr}})
	_, put := c.Checkpoints().Put(ctx, somePut(), memberpeers.Local)
	_, publish := c.Topics().Publish(ctx, topics.Publish{Topic: "stock"}, memberpeers.Local)
	for what, err := range map[string]error{
		"Put": put, "Publish": publish, "Watch": c.Checkpoints().Watch(ctx, "", nil),
	} {
		if !errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrUnknownOutcome) ||
			!strings.Contains(err.Error(), "unknown service") {
			t.Errorf("%s: got %v, want unavailable", what, err)
		}
	}
}

func TestTimeoutReportsTheContextCause(t *testing.T) {
	t.Parallel()
	unblock := make(chan struct{})
	b := &backend{get: func(context.Context, string) (leases.State, error) { <-unblock; return leases.State{}, nil }}
	s := &store{
		put: func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error) {
			<-unblock
			return memberpeers.Receipt{}, nil
		},
		get: func(context.Context, checkpoints.Key, checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
			<-unblock
			return checkpoints.ReadResult{}, nil
		},
	}
	c := dial(t, transport.DialConfig{Addrs: []string{serve(t, b, withCheckpoints(s)).addr}})
	defer close(unblock)
	for name, call := range map[string]func(context.Context) error{
		"Get": func(ctx context.Context) error { _, err := c.Get(ctx, "a"); return err },
		"Put": func(ctx context.Context) error {
			_, err := c.Checkpoints().Put(ctx, somePut(), memberpeers.TwoSites)
			return err
		},
		"Get of a checkpoint": func(ctx context.Context) error {
			_, err := c.Checkpoints().Get(ctx, someKey, checkpoints.ReadRequest{Complete: true})
			return err
		},
	} {
		for _, late := range []time.Duration{0, 100 * time.Millisecond} {
			ctx, cancel := context.WithTimeoutCause(t.Context(), 200*time.Millisecond+late,
				errors.New("no response within 200ms"))
			if err := call(lateContext{ctx, late}); err == nil || !strings.Contains(err.Error(),
				"no response within 200ms") || strings.Contains(err.Error(), context.DeadlineExceeded.Error()) {
				t.Errorf("%s, canceled %v late: got %v, want the context's cause", name, late, err)
			}
			cancel()
		}
	}
}

// lateContext is canceled some time after its deadline, as on a busy machine.
type lateContext struct {
	context.Context
	by time.Duration
}

func (c lateContext) Deadline() (time.Time, bool) {
	end, ok := c.Context.Deadline()
	return end.Add(-c.by), ok
}
