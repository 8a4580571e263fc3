package gossip

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"runtime/debug"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/leases"
)

// What memberlist leaves to its user, or has for more trust in packets.
const (
	// reclaimAfter is how long a member has to be dead before its name may come
	// back at another address: a restarted machine, not a second one.
	reclaimAfter = 10 * time.Second
	// tunnelPacket is a packet's greatest length where it may go through tunnels
	// that leave less than an Ethernet frame.
	tunnelPacket = 1200
)

// tuning has the times, which tests shorten, and the rules, which they switch off.
type tuning struct {
	first, rejoin time.Duration // before the second round of looking for members; between rounds later
	leave         time.Duration // how long Close waits for its farewell to be sent
	reclaim       time.Duration

	withoutRejoin, withoutVeto bool
	list                       func(*memberlist.Config)
	allow                      func(address string, stream bool) bool // may be called at any time
}

// Gossip is a member's part in the gossip. Its methods are safe for concurrent use.
type Gossip struct {
	cfg      Config
	tune     tuning
	view     *view
	counts   counters
	announce chan struct{} // capacity 1: what the member says about itself has changed
	stopped  chan struct{} // closed when all has ended

	bound, advertised string // IP:port; set by Start before anything runs

	mu      sync.Mutex // guards what follows
	started bool
	closed  bool
	list    *memberlist.Memberlist // nil before Start
	end     context.CancelFunc
	running sync.WaitGroup
}

// New validates cfg and returns a Gossip that does nothing until Start. Every
// problem of cfg is named, as *leases.InvalidError.
func New(cfg Config) (*Gossip, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	cfg.defaults()
	g := &Gossip{
		cfg:      cfg,
		tune:     tuning{first: time.Second, rejoin: 30 * time.Second, leave: 2 * time.Second, reclaim: reclaimAfter},
		announce: make(chan struct{}, 1),
		stopped:  make(chan struct{}),
	}
	if cfg.WAN {
		g.tune.leave = 5 * time.Second
	}
	self := meta{Cluster: cfg.Cluster, Actor: cfg.Actor, Site: cfg.Site, Address: cfg.Address, ServerID: cfg.ServerID}
	g.view = newView(self, &g.counts)
	return g, nil
}

// Start listens, and begins to look for the seeds; it does not wait for any. ctx bounds
// Start alone. It must be called once; after Close it returns leases.ErrClosed.
func (g *Gossip) Start(ctx context.Context) error {
	advertise, err := g.advertise(ctx)
	if err != nil {
		return err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.closed:
		return leases.ErrClosed
	case g.started:
		return errors.New("gossip: it was started before")
	}
	logger := newLogger(g.cfg.Log, &g.counts)
	socks, err := openSockets(netip.MustParseAddrPort(g.cfg.Bind), logger, g.tune.allow)
	if err != nil {
		return err
	}
	conf := g.config(socks, advertise)
	conf.Logger = logger
	list, err := memberlist.Create(conf)
	if err != nil {
		return errors.Join(fmt.Errorf("start the gossip: %w", err), socks.Shutdown())
	}
	g.started, g.list = true, list
	running, end := context.WithCancel(context.Background())
	g.end = end
	g.running.Go(func() { g.search(running, list) })
	g.running.Go(func() { g.tell(running, list) })
	return nil
}

// advertise returns the address that the others are told; its port may be 0.
func (g *Gossip) advertise(ctx context.Context) (netip.AddrPort, error) {
	if g.cfg.Advertise == "" {
		return netip.ParseAddrPort(g.cfg.Bind)
	}
	host, port, err := net.SplitHostPort(g.cfg.Advertise)
	if err != nil {
		return netip.AddrPort{}, err
	}
	ips, n, err := lookup(ctx, host, port)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("look up the advertised gossip address %s: %w", g.cfg.Advertise, err)
	}
	ip, _ := netip.AddrFromSlice(ips[0])
	return netip.AddrPortFrom(ip.Unmap(), n), nil
}

// config is memberlist's, and notes the addresses in use.
func (g *Gossip) config(socks *sockets, advertise netip.AddrPort) *memberlist.Config {
	conf := memberlist.DefaultLANConfig()
	if g.cfg.WAN {
		conf = memberlist.DefaultWANConfig()
		conf.UDPBufferSize = tunnelPacket
	}
	bind := netip.MustParseAddrPort(g.cfg.Bind)
	port := uint16(socks.GetAutoBindPort())
	if advertise.Port() == 0 {
		advertise = netip.AddrPortFrom(advertise.Addr(), port)
	}
	g.bound = netip.AddrPortFrom(bind.Addr(), port).String()
	g.advertised = advertise.String()

	conf.Name = g.cfg.Name
	conf.Label = g.cfg.Cluster.String()
	conf.Transport = socks
	conf.BindAddr, conf.BindPort = bind.Addr().String(), int(port)
	conf.AdvertiseAddr, conf.AdvertisePort = advertise.Addr().String(), int(advertise.Port())
	conf.DeadNodeReclaimTime = g.tune.reclaim
	conf.EnableCompression = false // all of it is small and much of it random
	if g.cfg.Keyring != nil {
		conf.Keyring = g.cfg.Keyring.ring
	}
	d := delegate{view: g.view, counts: &g.counts, veto: !g.tune.withoutVeto}
	conf.Delegate, conf.Events, conf.Alive, conf.Conflict = d, d, d, d
	if g.tune.list != nil {
		g.tune.list(conf)
	}
	return conf
}

// Close says farewell to the others, for a few seconds at most, closes the sockets and waits
// for what this package has started. It is idempotent, also on a Gossip that was
// never started. With a ctx that has ended, or with little time left, the
// farewell is left out, and the others find out by themselves; if ctx ends first, its error is returned,
// and the rest ends in the background. A probe that memberlist had under way waits
// for its timer after that, some seconds at most, without any socket.
func (g *Gossip) Close(ctx context.Context) error {
	g.mu.Lock()
	if !g.closed {
		g.closed = true
		patience := g.patience(ctx)
		go func() {
			defer close(g.stopped)
			g.stop(patience)
		}()
	}
	g.mu.Unlock()
	select {
	case <-g.stopped:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("close the gossip: %w", context.Cause(ctx))
	}
}

// patience is how long the farewell may take; none if it is not positive.
func (g *Gossip) patience(ctx context.Context) time.Duration {
	if ctx.Err() != nil {
		return 0
	}
	if deadline, ok := ctx.Deadline(); ok {
		return min(g.tune.leave, time.Until(deadline)/2)
	}
	return g.tune.leave
}

// stop is called once, after closed was set.
func (g *Gossip) stop(patience time.Duration) {
	g.mu.Lock()
	list, end := g.list, g.end
	g.mu.Unlock()
	if list == nil {
		return
	}
	end()
	if patience > 0 {
		g.guarded("leave", func() error { return list.Leave(patience) })
	}
	g.guarded("shut down", list.Shutdown)
	g.running.Wait()
}

// guarded calls f. memberlist panics on some ways to an end; at the end of a
// member that is not worth its process.
func (g *Gossip) guarded(what string, f func() error) {
	defer func() {
		if p := recover(); p != nil {
			g.cfg.Log.Error("memberlist panicked", "component", "gossip", "to", what, "panic", p, "stack", string(debug.Stack()))
		}
	}()
	if err := f(); err != nil {
		g.cfg.Log.Debug("memberlist", "component", "gossip", "to", what, "error", err)
	}
}

// Members returns what is known about the members that seem alive, this one
// among them once it has started, by name. The caller owns it.
func (g *Gossip) Members() []Hint { return g.view.hints() }

// Changed yields after Members has changed; of several changes that nobody has
// looked at, once. Every value goes to one reader, and it is not closed.
func (g *Gossip) Changed() <-chan struct{} { return g.view.changed }

// SetHash tells the others what the member's store holds. It may be called as
// often as that changes: the newest value goes out with the next packet. A hash that is the
// same as before is no change.
func (g *Gossip) SetHash(hash uint64) { g.view.set(hash) }

// SetServerID tells the others that the member has got another server id, of at most 127 bytes.
func (g *Gossip) SetServerID(id string) error {
	if !printable(id, maxServerID) {
		return &leases.InvalidError{Field: "server id", Value: clip(id), Want: fmt.Sprintf("at most %d bytes of printable UTF-8", maxServerID)}
	}
	g.view.setServerID(id)
	select {
	case g.announce <- struct{}{}:
	default:
	}
	return nil
}

// Address is the IP:port that the others are told for the gossip; empty before Start.
func (g *Gossip) Address() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.advertised
}

// Counts returns what has been counted.
func (g *Gossip) Counts() Counts { return g.counts.counts() }
