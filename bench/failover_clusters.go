package main

import (
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"

	storeset "github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
)

// siteCluster is a cluster that spans several sites.
type siteCluster struct {
	*topology

	// findLeader returns the leader's index in members. It fails unless all members are in service.
	findLeader func(context.Context) (int, error)
	// connect opens a client at the site of the member with the given index.
	connect func(ctx context.Context, near int) (lockFunc, error)
}

// lockFunc acquires a free name, and returns the function that releases it. It is safe for concurrent use.
type lockFunc func(ctx context.Context, name string) (release func(), err error)

// startCoorddSites starts two members and a store at each of two sites, and a store at a third.
func startCoorddSites(ctx context.Context, b *testbed) (*siteCluster, error) {
	t := &topology{bed: b, members: []member{{"n1", 0}, {"n2", 0}, {"n3", 1}, {"n4", 1}}}

	arbiterID, stores, err := startStores(ctx, b)
	if err != nil {
		return nil, err
	}

	listen, err := b.addresses(len(t.members))
	if err != nil {
		return nil, err
	}

	var names, advertised []string
	for i, m := range t.members {
		addr, err := t.expose(listen[i], m.site)
		if err != nil {
			return nil, err
		}
		names = append(names, m.name)
		advertised = append(advertised, addr)

		args := []string{
			"serve", "--name", m.name, "--site", fmt.Sprint("site", m.site), "--listen", listen[i], "--advertise", addr,
			"--http", "off", "--data-dir", filepath.Join(b.dir, m.name), "--arbiter-id", arbiterID,
		}
		for site, store := range stores {
			endpoint, err := t.exposeTo(m.site, store, site)
			if err != nil {
				return nil, err
			}
			args = append(args, "--arbiter", fmt.Sprintf("%s&site=site%d", storeURL(endpoint), site))
		}

		if err := b.launch(m.name, b.coordd, args...); err != nil {
			return nil, err
		}
	}

	return &siteCluster{
		topology: t,
		findLeader: func(ctx context.Context) (int, error) {
			return coorddLeader(ctx, names, listen, nil)
		},
		connect: func(_ context.Context, near int) (lockFunc, error) {
			t.placeClient(t.members[near].site)
			return connectCoordd(b, slices.Concat(advertised[near:], advertised[:near]))
		},
	}, nil
}

// startStores starts and initializes an arbiter of three stores.
func startStores(ctx context.Context, b *testbed) (arbiterID string, addrs []string, err error) {
	var stores []storeset.Replica
	for range 3 {
		store, addr, err := b.startStore(ctx)
		if err != nil {
			return "", nil, err
		}
		stores = append(stores, store)
		addrs = append(addrs, addr)
	}

	info, err := setup.Init(ctx, stores, setup.Settings{}, storeset.Options{})
	if err != nil {
		return "", nil, err
	}
	return info.ID, addrs, nil
}

func connectCoordd(b *testbed, addrs []string) (lockFunc, error) {
	c, err := client.Dial(addrs, client.WithLogger(slog.New(slog.DiscardHandler)))
	if err != nil {
		return nil, err
	}

	b.onClose(func() { _ = closeWithin(c.Close) })

	return func(ctx context.Context, name string) (func(), error) {
		lease, err := c.Acquire(ctx, name)
		if err != nil {
			return nil, err
		}
		return func() { _ = lease.Release(ctx) }, nil
	}, nil
}

// startEtcdSites starts one member at each of three sites.
func startEtcdSites(_ context.Context, b *testbed) (*siteCluster, error) {
	t := &topology{bed: b, members: []member{{"e0", 0}, {"e1", 1}, {"e2", 2}}}

	addrs, err := b.addresses(6)
	if err != nil {
		return nil, err
	}

	addrs, peers := addrs[:3], addrs[3:]

	advertised := make([]string, len(peers))
	for i, m := range t.members {
		advertised[i], err = t.expose(peers[i], m.site)
		if err != nil {
			return nil, err
		}
	}

	findLeader, err := b.launchEtcd(addrs, peers, advertised)
	if err != nil {
		return nil, err
	}

	return &siteCluster{
		topology:   t,
		findLeader: findLeader,
		connect: func(ctx context.Context, near int) (lockFunc, error) {
			return connectEtcd(ctx, b, addrs[near])
		},
	}, nil
}

// connectEtcd uses only a member that survives, which is etcd's best case.
func connectEtcd(ctx context.Context, b *testbed, addr string) (lockFunc, error) {
	c, err := dialEtcd(addr)
	if err != nil {
		return nil, err
	}

	b.onClose(func() { c.Close() })

	lease, err := c.Grant(ctx, int64(trialTimeout.Seconds()))
	if err != nil {
		return nil, err
	}

	return func(ctx context.Context, name string) (func(), error) {
		if err := createKey(ctx, c, name, lease.ID); err != nil {
			return nil, err
		}
		return func() { _, _ = c.Delete(ctx, name) }, nil
	}, nil
}
