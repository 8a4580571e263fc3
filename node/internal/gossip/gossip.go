package gossip

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// Overrides of memberlist's defaults.
const (
	// reclaimAfter is how long a member must be dead before another address may use its name.
	reclaimAfter = 10 * time.Second
	// tunnelPacket is a packet size in bytes that leaves room for tunnel headers.
	tunnelPacket = 1200
)

// tuning holds the settings that tests override.
type tuning struct {
	first, rejoin time.Duration // initial and maximum delay between rejoin attempts
	leave         time.Duration // how long Close waits to send the leave message
	reclaim       time.Duration

	rules rules.Set
	list  func(*memberlist.Config)
	allow func(address string) bool // traffic filter; called concurrently
}

// Gossip is one member of the gossip pool. It is safe for concurrent use.
type Gossip struct {
	cfg      Config
	tune     tuning
	view     *view
	announce chan struct{} // signals that the local metadata changed
	stopped  chan struct{} // closed when shutdown is complete

	rejoins, conflicts atomic.Uint64 // see Counts

	bound, advertised string // IP:port; set by Start before anything runs

	mu      sync.Mutex // guards the fields below
	closed  bool
	list    *memberlist.Memberlist // nil before Start
	end     context.CancelFunc
	running sync.WaitGroup
}

// New returns a Gossip that is ready to Start. It reports each problem in cfg as a
// *leases.InvalidError.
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

	self := meta{
		Cluster: cfg.Cluster, Actor: leases.NewID(), Site: cfg.Site, Address: cfg.Address, ServerID: cfg.ServerID,
	}

	g.view = newView(self)
	return g, nil
}

// Start listens and contacts the seeds in the background. ctx applies only to Start itself. It must
// be called once, and returns leases.ErrClosed after Close.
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
	case g.list != nil:
		return errors.New("gossip: already started")
	}

	logger := newLogger(g.cfg.Log)
	socks, err := openSockets(netip.MustParseAddrPort(g.cfg.Bind), logger, g.tune.allow)
	if err != nil {
		return err
	}

	conf := g.config(socks, advertise)
	conf.Logger = logger
	list, err := memberlist.Create(conf)
	if err != nil {
		return errors.Join(fmt.Errorf("start gossip: %w", err), socks.Shutdown())
	}

	g.list = list
	running, end := context.WithCancel(context.Background())
	g.end = end
	g.running.Go(func() { g.rejoinLoop(running, list) })
	g.running.Go(func() { g.announceLoop(running, list) })
	return nil
}

// advertise resolves the advertised address. The port may be 0.
func (g *Gossip) advertise(ctx context.Context) (netip.AddrPort, error) {
	if g.cfg.Advertise == "" {
		return netip.ParseAddrPort(g.cfg.Bind)
	}

	host, port, err := net.SplitHostPort(g.cfg.Advertise)
	if err != nil {
		return netip.AddrPort{}, err
	}

	ips, err := hostaddr.Lookup(ctx, host)
	if err != nil {
		return netip.AddrPort{}, fmt.Errorf("look up the advertised gossip address %s: %w", g.cfg.Advertise, err)
	}
	if hostaddr.Wildcard(ips[0]) {
		return netip.AddrPort{}, fmt.Errorf(
			"the advertised gossip address %s resolves to %v: use one that other members can reach",
			g.cfg.Advertise, ips[0],
		)
	}
	return netip.ParseAddrPort(net.JoinHostPort(ips[0], port))
}

// config builds the memberlist configuration and records the addresses in use.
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
	conf.EnableCompression = false // messages are small and mostly random
	if g.cfg.Keyring != nil {
		conf.Keyring = g.cfg.Keyring.ring
	}

	d := delegate{view: g.view, conflicts: &g.conflicts, rules: g.tune.rules}
	conf.Delegate = d
	conf.Events = d
	conf.Alive = d
	conf.Conflict = d
	if g.tune.list != nil {
		g.tune.list(conf)
	}
	return conf
}

// Close announces that this member is leaving, if ctx leaves time for that, then closes the sockets
// and waits for its goroutines. If ctx is done first, it returns the error and finishes in the
// background. A pending memberlist probe timer may outlive it by a few seconds. Close is idempotent
// and may be called without Start.
func (g *Gossip) Close(ctx context.Context) error {
	g.mu.Lock()
	if !g.closed {
		g.closed = true
		timeout := g.leaveTimeout(ctx)
		go func() {
			defer close(g.stopped)
			g.stop(timeout)
		}()
	}

	g.mu.Unlock()
	select {
	case <-g.stopped:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("close gossip: %w", context.Cause(ctx))
	}
}

// leaveTimeout returns the time available for the leave message. Zero or less skips the message.
func (g *Gossip) leaveTimeout(ctx context.Context) time.Duration {
	if ctx.Err() != nil {
		return 0
	}
	if deadline, ok := ctx.Deadline(); ok {
		return min(g.tune.leave, time.Until(deadline)/2)
	}
	return g.tune.leave
}

// stop is called once, after closed was set.
func (g *Gossip) stop(timeout time.Duration) {
	g.mu.Lock()
	list := g.list
	end := g.end
	g.mu.Unlock()
	if list == nil {
		return
	}

	end()
	if timeout > 0 {
		g.guarded("leave", func() error { return list.Leave(timeout) })
	}

	g.guarded("shut down", list.Shutdown)
	g.running.Wait()
}

// guarded calls f and logs any panic. memberlist can panic during shutdown, which should not crash
// the process.
func (g *Gossip) guarded(what string, f func() error) {
	defer func() {
		if p := recover(); p != nil {
			g.cfg.Log.Error("memberlist panicked", "component", "gossip", "op", what, "panic", p,
				"stack", string(debug.Stack()))
		}
	}()
	if err := f(); err != nil {
		g.cfg.Log.Debug("memberlist", "component", "gossip", "op", what, "err", err)
	}
}

// Members returns a new slice of the members that seem alive, sorted by name. After Start it
// includes this member.
func (g *Gossip) Members() []Hint { return g.view.hints() }

// SetServerID announces a new server ID of at most 127 bytes.
func (g *Gossip) SetServerID(id string) error {
	if !printable(id, maxServerID) {
		return leases.Invalidf("server ID", truncate(id), "at most %d bytes of printable UTF-8", maxServerID)
	}
	g.view.setServerID(id)
	select {
	case g.announce <- struct{}{}:
	default:
	}
	return nil
}

// Address returns the advertised gossip IP:port. It is empty before Start.
func (g *Gossip) Address() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.advertised
}

// Counts holds totals since New, for metrics.
type Counts struct {
	Rejoins   uint64 // attempts to contact a missing member, per address
	Conflicts uint64 // announcements of a live member's name from another address
}

// Counts returns the current totals.
func (g *Gossip) Counts() Counts {
	return Counts{Rejoins: g.rejoins.Load(), Conflicts: g.conflicts.Load()}
}
