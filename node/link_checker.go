package node

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// linkChecker ignores a member that can connect to this node although this node cannot connect to it, as after the
// loss of its load balancer. Raft would let that member lead, but no request could reach it (V28). Ignoring it
// makes an ordinary partition, which leases survive. It is safe for concurrent use.
type linkChecker struct {
	*env
	dir    *directory.Directory
	local  *localMember
	driver *authorityDriver

	links sync.Map // *link by server ID
}

// link is the state of the connections to and from one member.
type link struct {
	received, responded atomic.Int64 // the clock.Instant of its last message, and of its last response to a probe
	dialing, ignored    atomic.Bool
}

func (lc *linkChecker) link(id string) *link {
	l, ok := lc.links.Load(id)
	if !ok {
		fresh := new(link)
		fresh.responded.Store(int64(lc.clock.Now()))
		l, _ = lc.links.LoadOrStore(id, fresh)
	}
	return l.(*link)
}

func (lc *linkChecker) recordResponse(id string) { lc.link(id).responded.Store(int64(lc.clock.Now())) }

// admit records a message from a member, and returns an error if it must be ignored.
func (lc *linkChecker) admit(id string) error {
	l := lc.link(id)
	if l.received.Store(int64(lc.clock.Now())); l.ignored.Load() {
		return errs.Errorf(
			leases.ErrUnavailable,
			"%s cannot connect to %s; check its address, load balancer and firewall",
			lc.cfg.Name,
			identity.NameOf(id),
		)
	}
	return nil
}

// checkedConn is an incoming Raft connection that ends when its member is ignored.
type checkedConn struct {
	net.Conn
	clock clock.Clock
	link  *link
}

func (c checkedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.link.received.Store(int64(c.clock.Now()))
	}
	if c.link.ignored.Load() {
		return 0, io.EOF
	}
	return n, err
}

// checkedListener returns the connections of mux.Mux.Raft as checkedConns.
type checkedListener struct {
	net.Listener
	checker *linkChecker
}

func (l checkedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return checkedConn{conn, l.checker.clock, l.checker.link(mux.RaftPeer(conn))}, nil
}

// acceptRaft is for mux.Config.AcceptRaft.
func (lc *linkChecker) acceptRaft(h mux.Hello) error {
	if err := lc.local.acceptRaft(h); err != nil {
		return err
	}
	return lc.admit(h.From)
}

// run checks the members of the Raft group until the node stops.
func (lc *linkChecker) run() {
	for ; lc.ctx.Err() == nil && lc.cfg.hooks.Rules.On(rules.OneWayIgnored); lc.pause(lc.cfg.ElectionTimeout / 4) {
		if g := lc.local.raftGroup(); g != nil {
			lc.check(g.Servers())
		}
	}
}

func (lc *linkChecker) check(servers []raft.Server) {
	for id, v := range lc.links.Range {
		id, l := id.(string), v.(*link)
		e, known := lc.dir.Get(id)
		received := clock.Instant(l.received.Load())
		// In an ordinary partition, messages end with the responses. So it is never mistaken for this fault.
		overdue := clock.Instant(l.responded.Load()).Add(lc.cfg.ElectionTimeout * 3 / 2)
		switch {
		case !known:
			l.ignored.Store(false)
			if !lc.dir.Recent(received) {
				lc.links.Delete(id)
			}
		case received.Before(overdue) || !lc.dir.Recent(received) || !lc.servesWithout(id, servers):
			lc.setIgnored(l, e, nil)
		case !l.dialing.Swap(true):
			lc.loops.Go(func() {
				defer l.dialing.Store(false)
				if timely, err := lc.dial(e.Address); timely {
					lc.setIgnored(l, e, err)
				}
			})
		}
	}
}

// servesWithout reports whether the arbiter or the other voters can replace a member. Otherwise it is better left to
// lead, for any clients that reach it.
func (lc *linkChecker) servesWithout(id string, servers []raft.Server) bool {
	if lc.driver.inUse() && lc.driver.arbiterReachable() {
		return true
	}
	self, responding := lc.local.identity().ServerID(), 0
	for _, s := range servers {
		other := string(s.ID)
		if s.Suffrage == raft.Voter && other != id &&
			(other == self || lc.dir.Recent(clock.Instant(lc.link(other).responded.Load()))) {
			responding++
		}
	}
	return responding > raftgroup.Voters(servers)/2
}

// dial makes two tries to open a connection. The kernel accepts one however busy the member is, so an overloaded
// leader passes. timely is false if this process was too busy to tell.
func (lc *linkChecker) dial(address string) (timely bool, err error) {
	timeout := lc.cfg.ElectionTimeout / 3
	for range 2 {
		began := time.Now() // same clock as the timeout
		ctx, cancel := context.WithTimeout(lc.ctx, timeout)
		var conn net.Conn
		conn, err = lc.cfg.Network.Dial(ctx, address)
		if cancel(); err == nil {
			_ = conn.Close()
			return true, nil
		}
		if time.Since(began) > timeout*5/4 || lc.ctx.Err() != nil {
			return false, err
		}
	}
	return true, err
}

// setIgnored ignores a member because of err, or stops doing so if err is nil.
func (lc *linkChecker) setIgnored(l *link, e directory.Peer, err error) {
	switch was := l.ignored.Swap(err != nil); {
	case err != nil && !was:
		lc.log.Warn("ignoring a member that accepts no connections; check its address, load balancer and firewall",
			"member", e.Name, "address", e.Address, "err", err)
	case err == nil && was:
		lc.log.Info("no longer ignoring a member", "member", e.Name)
	}
}
