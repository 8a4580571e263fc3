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
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/rpc/mux"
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
	rejected            atomic.Int64 // when it last rejected a probe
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

// recordRejection notes that the member at address ignores this node. It accepts connections then, and two
// members that both ignored each other would never get a response again.
func (lc *linkChecker) recordRejection(address string) {
	for _, m := range lc.dir.Members() {
		if m.Address == address {
			lc.link(m.ServerID).rejected.Store(int64(lc.clock.Now()))
		}
	}
}

// admit records a message from a member. If that must be ignored, it returns an error that matches leases.ErrInvalid.
func (lc *linkChecker) admit(id string) error {
	l := lc.link(id)
	l.received.Store(int64(lc.clock.Now()))
	if l.ignored.Load() {
		const format = "%s cannot connect to %s; check its address, load balancer and firewall"
		return errs.Errorf(leases.ErrInvalid, format, lc.cfg.Name, identity.NameOf(id))
	}
	return nil
}

// checkedConn is an incoming Raft connection that ends when its member is ignored.
type checkedConn struct {
	net.Conn
	checker *linkChecker
	peer    string // server ID
}

func (c checkedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 && c.checker.admit(c.peer) != nil {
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
	return checkedConn{conn, l.checker, mux.RaftPeer(conn)}, nil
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
		id := id.(string)
		l := v.(*link)
		switch e, known := lc.dir.Get(id); {
		case !known:
			l.ignored.Store(false)
			if !lc.recent(&l.received) {
				lc.links.Delete(id)
			}
		case !lc.seemsOneWay(l) || !lc.servesWithout(id, servers):
			lc.setIgnored(l, e, nil)
		case !l.dialing.Swap(true):
			lc.loops.Go(func() {
				defer l.dialing.Store(false)
				lc.verify(l, e)
			})
		}
	}
}

func (lc *linkChecker) recent(at *atomic.Int64) bool { return lc.dir.Recent(clock.Instant(at.Load())) }

// seemsOneWay reports whether a member keeps sending although it answers no probe. In an ordinary partition, both
// end together.
func (lc *linkChecker) seemsOneWay(l *link) bool {
	patience := lc.cfg.ElectionTimeout * 3 / 2
	if !lc.driver.inUse() { // a mistake can stop all service, and no takeover needs the time
		patience *= 2
	}
	return l.received.Load()-l.responded.Load() >= int64(patience) && lc.recent(&l.received) && !lc.recent(&l.rejected)
}

// servesWithout reports whether a member can be replaced. Otherwise it is better left to lead, for any clients that
// reach it. If there is an arbiter, a new leader needs it to serve without that member.
func (lc *linkChecker) servesWithout(id string, servers []raft.Server) bool {
	if lc.driver.inUse() {
		return lc.driver.arbiterUsable()
	}
	self := lc.local.identity().ServerID()
	responding := 0
	for _, s := range servers {
		other := string(s.ID)
		if s.Suffrage == raft.Voter && other != id && (other == self || lc.recent(&lc.link(other).responded)) {
			responding++
		}
	}
	return responding > raftgroup.Voters(servers)/2
}

// verify ignores a member if two dials fail, and stops doing so if one succeeds.
func (lc *linkChecker) verify(l *link, e directory.Peer) {
	// A longer wait would leave too little of the leases for a takeover.
	respondBy := time.Now().Add(lc.cfg.ElectionTimeout * 5 / 3)
	timely, err := lc.dial(e, respondBy)
	if timely && err != nil && !l.ignored.Load() {
		var probe sync.WaitGroup
		began := time.Now()
		if lc.driver.inUse() { // a follower rarely writes, so it may not know that it cannot take over
			probe.Go(lc.driver.probe)
		}
		timely, err = lc.dial(e, respondBy)
		probe.Wait()
		if !lc.seemsOneWay(l) ||
			lc.driver.inUse() && !lc.driver.writes.Succeeded(time.Since(began)+lc.cfg.ElectionTimeout/2) {
			return
		}
	}
	if timely {
		lc.setIgnored(l, e, err)
	}
}

// dial tests whether a new connection reaches a member. timely is false if this process was too busy to tell.
//
// The member's kernel accepts at once, but so does a proxy without a backend. So the member must also respond. That
// needs no turn in any of its queues, and may take until respondBy, because it may be overloaded.
func (lc *linkChecker) dial(e directory.Peer, respondBy time.Time) (timely bool, _ error) {
	least := lc.cfg.ElectionTimeout / 3
	timeout := min(max(least, 3*e.RoundTrip), lc.cfg.ElectionTimeout) // the last probe may have been unusually slow
	deadline := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(lc.ctx, deadline)
	defer cancel()
	conn, err := lc.cfg.Network.Dial(ctx, e.Address)
	if err == nil {
		defer conn.Close()
		deadline = time.Now().Add(max(least, time.Until(respondBy)))
		ctx, cancel := context.WithDeadline(lc.ctx, deadline)
		defer cancel()
		err = mux.Ping(ctx, conn, e.Address, lc.cfg.TLS.ClientConfig())
	}
	return err == nil || time.Since(deadline) <= timeout/4 && lc.ctx.Err() == nil, err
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
