package node_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// blockingStore blocks its first read until the test releases it.
type blockingStore struct {
	*raft.InmemStore
	once    sync.Once
	reached chan struct{}
	release chan struct{}
}

func (s *blockingStore) GetUint64(key []byte) (uint64, error) {
	s.once.Do(func() { close(s.reached); <-s.release })
	return s.InmemStore.GetUint64(key)
}

// Closing a node during bootstrap must stop Raft, which would otherwise keep voting.
func TestCloseWhileTheGroupStarts(t *testing.T) {
	before := goleak.IgnoreCurrent()
	store := &blockingStore{
		InmemStore: raft.NewInmemStore(), reached: make(chan struct{}), release: make(chan struct{}),
	}
	cfg := node.Config{
		Name: "n1", Listen: "127.0.0.1:0", Bootstrap: true, ElectionTimeout: node.MinElectionTimeout, Log: testLog(t),
	}
	nodehook.Set(&cfg,
		nodehook.Hooks{
			Storage: &nodehook.Storage{
				Logs: store, Stable: store, Snapshots: raft.NewInmemSnapshotStore(), Identity: identity.NewMemory(),
			},
		})
	n, err := node.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	<-store.reached
	closed := make(chan error)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		closed <- n.Close(ctx)
	}()
	eventually(t, "the node is being closed", func() bool {
		_, err := n.Open(t.Context(), leases.NewID(), "", nil)
		return errors.Is(err, leases.ErrClosed)
	})
	close(store.release)
	if err := <-closed; err != nil {
		t.Errorf("close: %v", err)
	}
	if err := goleak.Find(before); err != nil {
		t.Error(err)
	}
}

func TestClosedNodeFailsClientImmediately(t *testing.T) {
	t.Parallel()
	n := start(t, node.Config{Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true})
	serving(t, []*node.Node{n})
	stop(t, n)
	c := client.New(n)
	defer c.Close(t.Context())
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if _, err := c.Acquire(ctx, "job"); !errors.Is(err, leases.ErrClosed) || ctx.Err() != nil {
		t.Errorf("got %v, want %v at once", err, leases.ErrClosed)
	}
}

func TestCloseDrainsTokenClientsWhileItServes(t *testing.T) {
	t.Parallel()
	const rule = `
  - {subjects: ["k8s:job"], names: ["*"], verbs: [acquire], max-percent: 100}`
	s := startSecured(t, 1, rule)
	n, creds, ctx := s.nodes[0], s.token("job", time.Hour), timeout(t)

	conn := must(transport.Dial(transport.DialConfig{Addrs: []string{n.Address()}, TLS: creds}))
	defer conn.Close()
	session := must(conn.Open(ctx, leases.NewID(), "", nil))
	must(session.Acquire(ctx, leases.AcquireRequest{Name: "grpc", Attempt: leases.NewID(), TTL: leases.DefaultTTL}))

	web := must(tls.Dial("tcp", n.HTTPAddress(), creds.Client))
	defer web.Close()
	const body = `{"name": "http"}`
	fmt.Fprintf(web, "POST /v1/acquire HTTP/1.1\r\nHost: n1\r\nAuthorization: Bearer %s\r\n"+
		"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s", must(creds.Token()), len(body), body)
	must(web.Read(make([]byte, 1)))

	if delay := n.CloseDelay(); delay != 0 {
		t.Errorf("with two clients: got a delay of %v, want none", delay)
	}

	// The order of a drain is random, so the test continues when the first of these clients is disconnected.
	drained := make(chan struct{})
	reportDrained := sync.OnceFunc(func() { close(drained) })

	for i := 0; n.CloseDelay() < 3*time.Second; i++ {
		if i == 99 && n.CloseDelay() == 0 {
			t.Error("with 100 gRPC clients and one HTTP client: got no delay")
		}

		other := must(transport.Dial(transport.DialConfig{Addrs: []string{n.Address()}, TLS: creds}))
		defer other.Close()

		req := leases.AcquireRequest{Name: fmt.Sprint("other", i), Attempt: leases.NewID(), TTL: leases.DefaultTTL}
		holder := must(other.Open(timeout(t), leases.NewID(), "", nil))
		must(holder.Acquire(timeout(t), req))

		go func() {
			<-holder.Done()
			reportDrained()
		}()
	}

	var closing sync.WaitGroup
	defer closing.Wait()
	closing.Go(func() { stop(t, n) })

	<-drained

	if _, err := conn.Open(timeout(t), leases.NewID(), "", nil); err != nil {
		t.Errorf("a client that returned during the drain got %v", err)
	}
}

// watchedNetwork calls broken when a read from one of its connections fails.
type watchedNetwork struct {
	transport.Network
	broken func()
}

func (n watchedNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}

	return watchedConn{conn, n.broken}, nil
}

type watchedConn struct {
	net.Conn
	broken func()
}

func (c watchedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if err != nil {
		c.broken()
	}

	return n, err
}

func TestLeaderStepsDownBeforeItDrains(t *testing.T) {
	const rule = `
  - {subjects: ["k8s:job"], names: ["*"], verbs: [acquire], max-percent: 100}`

	store := setup.Memory(setup.Settings{})
	for kind, configure := range map[string]func(*node.Config){
		"fixed": func(*node.Config) {},
		"ephemeral": func(cfg *node.Config) {
			cfg.Ephemeral = true
			cfg.Arbiter = store
			cfg.Bootstrap = false
			cfg.Join = nil
		},
	} {
		t.Run(kind, func(t *testing.T) {
			s := startSecured(t, 3, rule, configure)
			leader := serving(t, s.nodes)

			// These clients do not reopen their sessions, like those that have yet to do so when the drain begins.
			drained := make(chan struct{})
			config := transport.DialConfig{
				Addrs: []string{leader.Address()}, TLS: s.token("job", time.Hour), Direct: true,
				Network: watchedNetwork{transport.TCP(), sync.OnceFunc(func() { close(drained) })},
			}

			for i := 0; leader.CloseDelay() < 2*time.Second; i++ {
				conn := must(transport.Dial(config))
				defer conn.Close()

				req := leases.AcquireRequest{Name: fmt.Sprint("job", i), Attempt: leases.NewID(), TTL: time.Minute}
				holder := must(conn.Open(timeout(t), leases.NewID(), "", nil))
				must(holder.Acquire(timeout(t), req))
			}

			var closing sync.WaitGroup
			defer closing.Wait()
			closing.Go(func() { stop(t, leader) })

			<-drained

			if status := leader.Status(); status.Leader == status.Node {
				t.Fatal("the leader disconnected a client before it stepped down")
			}

			eventually(t, "the old leader forwards a session while it drains", func() bool {
				session, err := leader.Open(timeout(t), leases.NewID(), "", nil)
				if errors.Is(err, leases.ErrClosed) {
					t.Fatal("the old leader stopped without a drain")
				}
				if err != nil {
					return false
				}

				session.Close()
				return true
			})
		})
	}
}
