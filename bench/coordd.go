package main

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter/dynamodb"
	storeset "github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// startCoordd starts a cluster with an arbiter: three members, or two at each of two sites.
func (b *testbed) startCoordd(ctx context.Context, s servers) error {
	if s.held > 0 {
		return b.startHolding(ctx, s.held)
	}

	names := []string{"n1", "n2", "n3"}
	if s.wan {
		names = append(names, "n4")
	}

	listen, err := b.addresses(len(names))
	if err != nil {
		return err
	}

	replica, endpoint, err := b.startStore(ctx)
	if err != nil {
		return err
	}

	stores := []storeset.Replica{replica}
	info, err := setup.Init(ctx, stores, setup.Settings{}, storeset.Options{})
	if err != nil {
		return err
	}

	store := storeset.New(info.ID, stores, nil)
	b.onClose(store.Close)
	common := []string{"serve", "--http", "off", "--arbiter", storeURL(endpoint), "--arbiter-id", info.ID}
	var tls *transport.TLS
	if s.tls {
		var flags []string
		if tls, flags, err = b.secure(); err != nil {
			return err
		}
		common = append(common, flags...)
	}

	var embedded *node.Node
	advertised := slices.Clone(listen)
	for i, name := range names {
		args := slices.Concat(common, []string{"--name", name, "--listen", listen[i]})
		if s.disk {
			args = append(args, "--data-dir", filepath.Join(b.dir, name))
		}
		if s.wan { // members i and i^1 share a site
			route := func(c net.Conn) link {
				if dialer(c, b.pid(name), b.pid(names[i^1])) >= 0 {
					return delayBy(0)
				}
				return delayBy(siteDelay)
			}
			if advertised[i], err = b.proxy(listen[i], route); err != nil {
				return err
			}
			args = append(args, "--site", fmt.Sprint("site", i/2+1), "--advertise", advertised[i])
		}
		if s.embedded && i == len(names)-1 {
			embedded, err = b.embed(ctx, node.Config{Name: name, Listen: listen[i], InMemory: true, Arbiter: store})
		} else {
			err = b.launch(name, b.coordd, args...)
		}
		if err != nil {
			return err
		}
	}

	leader, err := b.awaitLeader(ctx, func(ctx context.Context) (int, error) {
		return coorddLeader(ctx, names, listen, tls)
	})
	if err != nil {
		return err
	}

	b.leader = b.pid(names[leader])
	// The leader comes first, so it also becomes the delegate. Clients are at its site.
	addrs := slices.Concat(advertised[leader:], advertised[:leader])
	quiet := slog.New(slog.DiscardHandler) // the keep rows would warn about their short TTL
	options := []client.Option{client.WithTLS(tls), client.WithLogger(quiet)}
	if s.wan {
		direct := map[string]string{advertised[leader]: listen[leader], advertised[leader^1]: listen[leader^1]}
		options = append(options, client.WithNetwork(siteNetwork{transport.TCP(), direct}))
	}

	b.open = coorddOpener(addrs, tls, embedded, options)
	return nil
}

// startStore starts an in-memory DynamoDB server. It returns a client and the server's address.
func (b *testbed) startStore(ctx context.Context) (storeset.Replica, string, error) {
	table := httptest.NewServer(fakedynamo.New("coordd"))
	b.onClose(table.Close)

	opened, err := dynamodb.Open(ctx, dynamodb.Config{Table: "coordd", Region: "local", Endpoint: table.URL})
	if err != nil {
		return storeset.Replica{}, "", err
	}
	return storeset.Replica{Store: opened, Name: opened.Health().Store}, table.Listener.Addr().String(), nil
}

func storeURL(addr string) string { return "dynamodb://coordd?region=local&endpoint=http://" + addr }

// coorddOpener returns the function that connects a row's workers. Clients use embedded unless it is nil.
func coorddOpener(
	addrs []string, tls *transport.TLS, embedded *node.Node, options []client.Option,
) func(*row) (*harness.Target, error) {
	return func(r *row) (*harness.Target, error) {
		if w := r.system.workload; w == renewOne || w == renewBatch {
			return openRenewals(r, transport.DialConfig{Addrs: addrs, TLS: tls}), nil
		}
		return openClients(r, func() (*client.Client, error) {
			if embedded != nil {
				return client.New(embedded), nil
			}
			return client.Dial(addrs, options...)
		})
	}
}

// startHolding embeds the only member of a cluster without an arbiter, and acquires count leases that
// outlast the measurement.
func (b *testbed) startHolding(ctx context.Context, count int) error {
	n, err := b.embed(ctx, node.Config{Name: "n1", Listen: "127.0.0.1:0", InMemory: true, Bootstrap: true})
	if err != nil {
		return err
	} else if err := n.WaitReady(ctx); err != nil {
		return err
	}

	session, err := n.Open(ctx, leases.NewID(), "", func(leases.Event) {})
	if err != nil {
		return err
	}

	b.onClose(func() { session.Close() })
	b.open = func(r *row) (*harness.Target, error) {
		return openClients(r, func() (*client.Client, error) { return client.New(n), nil })
	}

	g, ctx := errgroup.WithContext(ctx)
	for first := range many {
		g.Go(func() (err error) {
			for i := first; i < count && err == nil; i += many {
				_, err = session.Acquire(ctx,
					leases.AcquireRequest{Name: fmt.Sprint("held/", i), Attempt: leases.NewID(), TTL: leases.MaxTTL})
			}
			return err
		})
	}
	return g.Wait()
}

func closeWithin(f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), harness.StopTimeout)
	defer cancel()
	return f(ctx)
}

// embed starts a member in this process.
func (b *testbed) embed(ctx context.Context, config node.Config) (*node.Node, error) {
	n, err := node.New(config)
	if err != nil {
		return nil, err
	}
	b.onClose(func() { _ = closeWithin(n.Close) })
	return n, n.Start(ctx)
}

// coorddLeader returns the leader's index if it serves through Raft and all members vote.
func coorddLeader(ctx context.Context, names, addrs []string, tls *transport.TLS) (int, error) {
	conn, err := transport.Dial(transport.DialConfig{Addrs: addrs, TLS: tls})
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	status, err := conn.Status(ctx, "")
	if err != nil {
		return 0, err
	}

	c := status.GetCluster()
	voters := 0
	for _, m := range c.GetMembers() {
		if m.GetVoter() && m.GetReachable() {
			voters++
		}
	}

	leader := slices.Index(names, c.GetLeader())
	mode := c.GetAuthority().GetMode()
	if leader < 0 || !c.GetServing() || voters < len(names) || mode != "raft" {
		return 0, fmt.Errorf("coordd is %s in mode %q with %d of %d voters", c.GetState(), mode, voters, len(names))
	}
	return leader, nil
}

// policy gives the clients a rule with the default quotas, so that each request is authorized and counted.
const policy = `rules: [{subjects: ["cert:worker"], names: ["replicated-*"], verbs: [acquire]}]`

// secure creates certificates and a policy. It returns the clients' configuration and the members' flags.
func (b *testbed) secure() (*transport.TLS, []string, error) {
	const lifetime = 365 * 24 * time.Hour
	file := filepath.Join(b.dir, "policy.yaml")
	_, caErr := pki.CreateCA(b.dir, lifetime)
	m, memberErr := pki.Member(b.dir, "member", lifetime, "127.0.0.1")
	c, clientErr := pki.Client(b.dir, "worker", lifetime)
	if err := cmp.Or(caErr, memberErr, clientErr, os.WriteFile(file, []byte(policy), 0o600)); err != nil {
		return nil, nil, err
	}
	tls, err := transport.LoadTLS(c.Cert, c.Key, c.CA)
	return tls, []string{"--cert", m.Cert, "--key", m.Key, "--ca", m.CA, "--policy", file}, err
}
