package gossip

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

const (
	maxSeeds = 64
	// maxRound bounds the addresses that are tried in one round; the next takes others.
	maxRound = 8
	// resolveTimeout bounds the look-up of all seeds' names.
	resolveTimeout = 5 * time.Second
	// announceTimeout is as good as none: memberlist would wait for the news to be
	// sent, which happens without anybody's waiting.
	announceTimeout = time.Millisecond
)

// search looks for missing members, soon at first and then steadily, until ctx ends.
func (g *Gossip) search(ctx context.Context, list *memberlist.Memberlist) {
	for delay := g.tune.first; ; delay = min(2*delay, g.tune.rejoin) {
		g.round(ctx, list)
		if g.tune.withoutRejoin {
			return
		}
		next := time.NewTimer(jitter(delay))
		select {
		case <-ctx.Done():
			next.Stop()
			return
		case <-next.C:
		}
	}
}

// tell announces what has changed about this member, until ctx ends.
func (g *Gossip) tell(ctx context.Context, list *memberlist.Memberlist) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.announce:
			g.guarded("announce", func() error { return list.UpdateNode(announceTimeout) })
		}
	}
}

// jitter spreads what many members do after the same event: d give or take a quarter.
func jitter(d time.Duration) time.Duration { return d*3/4 + rand.N(d/2+1) }

// round tries a few of the addresses at which nobody seems alive, at the same time. Where
// somebody answers, both sides tell each other all that they know.
func (g *Gossip) round(ctx context.Context, list *memberlist.Memberlist) {
	seeds := g.cfg.Seeds()
	wanted := g.view.wanted(resolve(ctx, seeds[:min(len(seeds), maxSeeds)]))
	wanted = slices.DeleteFunc(wanted, func(address string) bool { return address == g.bound || address == g.advertised })
	rand.Shuffle(len(wanted), func(i, j int) { wanted[i], wanted[j] = wanted[j], wanted[i] })
	var tries sync.WaitGroup
	for _, address := range wanted[:min(len(wanted), maxRound)] {
		tries.Go(func() {
			g.counts.rejoins.Add(1)
			if _, err := list.Join([]string{address}); err != nil {
				g.cfg.Log.Debug("a member was not found", "component", "gossip", "at", address, "error", err)
			}
		})
	}
	tries.Wait()
}

// resolve looks up the names among seeds. What has none is left out: the next
// round asks again. (memberlist's own look-up cannot be ended.)
func resolve(ctx context.Context, seeds []string) []string {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	var addresses []string
	for _, seed := range seeds {
		host, port, err := net.SplitHostPort(seed)
		if err != nil {
			continue
		}
		ips, n, err := lookup(ctx, host, port)
		if err != nil {
			continue
		}
		for _, ip := range ips {
			addresses = append(addresses, hostPort(ip, n))
		}
	}
	return addresses
}

// lookup returns the addresses of a host, itself if it is one, and its port.
func lookup(ctx context.Context, host, port string) ([]net.IP, uint16, error) {
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return nil, 0, err
	}
	ips, err := net.DefaultResolver.LookupIP(ctx, "ip", host)
	return ips, uint16(n), err
}
