package gossip

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/internal/protocol/rules"
)

const (
	maxSeeds = 64
	// maxRejoinAddrs limits the addresses contacted in one attempt.
	maxRejoinAddrs = 8
	// resolveTimeout covers the lookup of all seeds.
	resolveTimeout = 5 * time.Second
	// announceTimeout is minimal because memberlist sends an update whether or not anyone waits.
	announceTimeout = time.Millisecond
)

// rejoinLoop contacts missing members, with exponential backoff, until ctx is done.
func (g *Gossip) rejoinLoop(ctx context.Context, list *memberlist.Memberlist) {
	for delay := g.tune.first; ; delay = min(2*delay, g.tune.rejoin) {
		g.rejoin(ctx, list)
		if !g.tune.rules.On(rules.GossipRejoin) {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(jitter(delay)):
		}
	}
}

// announceLoop broadcasts changes to the local metadata until ctx is done.
func (g *Gossip) announceLoop(ctx context.Context, list *memberlist.Memberlist) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.announce:
			g.guarded("announce", func() error { return list.UpdateNode(announceTimeout) })
		}
	}
}

// jitter returns d plus or minus 25%.
func jitter(d time.Duration) time.Duration { return d*3/4 + rand.N(d/2+1) }

// rejoin concurrently exchanges state with a few addresses that have no live member.
func (g *Gossip) rejoin(ctx context.Context, list *memberlist.Memberlist) {
	seeds := g.cfg.Seeds()
	targets := g.view.rejoinTargets(resolve(ctx, seeds[:min(len(seeds), maxSeeds)]))
	targets = slices.DeleteFunc(targets, func(address string) bool {
		return address == g.bound || address == g.advertised
	})

	rand.Shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })
	var tries sync.WaitGroup
	for _, address := range targets[:min(len(targets), maxRejoinAddrs)] {
		tries.Go(func() {
			g.rejoins.Add(1)
			if _, err := list.Join([]string{address}); err != nil {
				g.cfg.Log.Debug("cannot reach member", "component", "gossip", "addr", address, "err", err)
			}
		})
	}

	tries.Wait()
}

// resolve looks up the seeds and skips failures. memberlist's own lookup cannot be canceled.
func resolve(ctx context.Context, seeds []string) []string {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	var addresses []string
	for _, seed := range seeds {
		host, port, err := net.SplitHostPort(seed)
		if err != nil {
			continue
		}
		ips, err := hostaddr.Lookup(ctx, host)
		if err != nil {
			continue
		}
		for _, ip := range ips {
			addresses = append(addresses, net.JoinHostPort(ip, port))
		}
	}
	return addresses
}
