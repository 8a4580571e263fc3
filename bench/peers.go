package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/redis/go-redis/v9"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/client"
)

// versions returns the version lines of the peers that are installed.
func versions(programs ...string) (lines []string) {
	for _, program := range programs {
		if out, err := exec.Command(program, "--version").Output(); err == nil {
			line, _, _ := strings.Cut(string(out), "\n")
			line, _, _ = strings.Cut(line, " sha=")
			lines = append(lines, strings.NewReplacer("Version: ", "", "server v=", "").Replace(line))
		}
	}
	return lines
}

// startEtcd starts three members. Clients connect only to the leader, which is etcd's best case.
func (b *testbed) startEtcd(ctx context.Context, s servers) error {
	addrs, err := b.addresses(6)
	if err != nil {
		return err
	}

	addrs, peers := addrs[:3], addrs[3:]

	findLeader, err := b.launchEtcd(addrs, peers, peers, "--unsafe-no-fsync="+strconv.FormatBool(!s.disk))
	if err != nil {
		return err
	}

	leader, err := b.awaitLeader(ctx, findLeader)
	b.open = func(r *row) (*harness.Target, error) { return openEtcd(r, addrs[leader]) }
	return err
}

// launchEtcd starts the members e0 to e2. They listen for clients on addrs and for each other on peers, which
// they reach through advertised.
func (b *testbed) launchEtcd(
	addrs, peers, advertised []string, flags ...string,
) (findLeader func(context.Context) (int, error), err error) {
	cluster := fmt.Sprintf("e0=http://%s,e1=http://%s,e2=http://%s", advertised[0], advertised[1], advertised[2])
	for i, addr := range addrs {
		name := fmt.Sprint("e", i)
		args := []string{
			"--name", name, "--data-dir", filepath.Join(b.dir, name), "--log-level", "error",
			"--listen-client-urls", "http://" + addr, "--advertise-client-urls", "http://" + addr,
			"--listen-peer-urls", "http://" + peers[i], "--initial-advertise-peer-urls", "http://" + advertised[i],
			"--initial-cluster", cluster,
		}
		if err := b.launch(name, b.etcd, append(args, flags...)...); err != nil {
			return nil, err
		}
	}

	c, err := dialEtcd(addrs[0])
	if err != nil {
		return nil, err
	}

	b.onClose(func() { c.Close() })

	return func(ctx context.Context) (int, error) { return etcdLeader(ctx, c, addrs) }, nil
}

// etcdLeader returns the leader's index if all members follow it.
func etcdLeader(ctx context.Context, c *clientv3.Client, addrs []string) (int, error) {
	var members, leaders []uint64
	for _, addr := range addrs {
		status, err := c.Status(ctx, addr)
		if err != nil {
			return 0, err
		}
		members = append(members, status.Header.MemberId)
		leaders = append(leaders, status.Leader)
	}

	leader := slices.Index(members, leaders[0])
	agreed := len(slices.Compact(leaders)) == 1
	if leader < 0 || !agreed {
		return 0, errors.New("etcd has no leader that all members follow")
	}
	return leader, nil
}

func dialEtcd(addr string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: []string{addr}, Logger: zap.NewNop()})
}

// openEtcd gives each worker a lease of its own, which is created before the loop.
func openEtcd(r *row, addr string) (*harness.Target, error) {
	t := new(harness.Target)
	var clients []*clientv3.Client
	for range min(r.Workers, maxConns) {
		c, err := dialEtcd(addr)
		if err != nil {
			return nil, errors.Join(err, t.Close())
		}
		clients, t.Closers = append(clients, c), append(t.Closers, c.Close) // also ends the sessions
	}

	t.Worker = func(ctx context.Context, i int) (harness.Worker, error) {
		c := clients[i%len(clients)]
		lease, err := c.Grant(ctx, 3600) // must not expire during a later row
		if err != nil {
			return nil, err
		}
		if r.system.workload == transaction {
			return transactionWorker(c, r.key(i), lease.ID), nil
		}
		session, err := concurrency.NewSession(c, concurrency.WithLease(lease.ID))
		if err != nil {
			return nil, err
		}
		m := concurrency.NewMutex(session, r.key(i))
		return harness.Timed(m.Lock, m.Unlock), nil
	}
	return t, nil
}

// transactionWorker creates a key if it is absent, and deletes it. Unlike the mutex, this lock has no
// queue, so it needs no range read.
func transactionWorker(c *clientv3.Client, key string, lease clientv3.LeaseID) harness.Worker {
	return harness.Timed(func(ctx context.Context) error {
		return createKey(ctx, c, key, lease)
	}, func(ctx context.Context) error {
		_, err := c.Delete(ctx, key)
		return err
	})
}

// createKey fails if the key exists.
func createKey(ctx context.Context, c *clientv3.Client, key string, lease clientv3.LeaseID) error {
	res, err := c.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(key), "=", 0)).
		Then(clientv3.OpPut(key, "", clientv3.WithLease(lease))).Commit()
	return expect(err == nil && res.Succeeded, err)
}

// unlock deletes a key if it still has the holder's value.
var unlock = redis.NewScript(`return redis.call("GET", KEYS[1]) == ARGV[1] and redis.call("DEL", KEYS[1]) or 0`)

// startRedis starts one node without persistence. Each worker has its own connection.
func (b *testbed) startRedis(ctx context.Context, _ servers) error {
	addrs, err := b.addresses(1)
	if err != nil {
		return err
	}

	host, port, _ := net.SplitHostPort(addrs[0])
	if err := b.launch("redis", b.redis, "--bind", host, "--port", port, "--dir", b.dir,
		"--save", "", "--appendonly", "no"); err != nil {
		return err
	}

	b.open = func(r *row) (*harness.Target, error) {
		c := redis.NewClient(&redis.Options{Addr: addrs[0], PoolSize: r.Workers})
		return &harness.Target{Closers: []func() error{c.Close}, Worker: func(
			_ context.Context, i int,
		) (harness.Worker, error) {
			keys := []string{r.key(i)}
			owner := rand.Text()
			return harness.Timed(func(ctx context.Context) error {
				ok, err := c.SetNX(ctx, keys[0], owner, client.DefaultTTL).Result()
				return expect(ok, err)
			}, func(ctx context.Context) error {
				return expect(unlock.Run(ctx, c, keys, owner).Bool())
			}), nil
		}}, nil
	}
	return b.awaitListener(ctx, addrs[0])
}

var errNotOwner = errors.New("the key has another owner")

func expect(ok bool, err error) error {
	if !ok {
		return cmp.Or(err, errNotOwner)
	}
	return err
}

func (b *testbed) awaitListener(ctx context.Context, addr string) error {
	return b.await(ctx, func(ctx context.Context) error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	})
}

// echoCommand is the argument that makes this program an echo server.
const echoCommand = "serve-echo"

func (b *testbed) startEcho(ctx context.Context, s servers) error {
	addrs, err := b.addresses(1)
	if err != nil {
		return err
	}

	self, err := os.Executable()
	if err != nil {
		return err
	}

	addr := addrs[0]
	if err := b.launch("echo", self, echoCommand, addr); err != nil {
		return err
	}
	if s.wan {
		if addr, err = b.proxy(addr, func(net.Conn) link { return delayBy(siteDelay) }); err != nil {
			return err
		}
	}

	b.open = func(*row) (*harness.Target, error) { return harness.OpenEcho(addr) }
	return b.awaitListener(ctx, addrs[0])
}
