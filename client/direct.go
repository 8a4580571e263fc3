package client

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Names such as "@jobs/42" are delegated: one member, the delegate, grants all names in the domain
// "@jobs" from its own memory. If that member is embedded in this process, a grant is a function call,
// and the client's own timers, maps and channels would cost more than the grant itself. The direct path
// puts that work off, because many such leases are released before they need any of it.

// trackDelay is the longest time that a direct lease stays untracked.
const trackDelay = 100 * time.Millisecond

// directSession is an optional extension of leases.Session for a delegate in this process. A call
// either succeeds at once or has no effect, so it needs no inbox, timeout or retry.
type directSession interface {
	// Clock returns the delegate's clock.
	Clock() clock.Clock
	// AcquireNow grants a free name to a new attempt, or returns a zero token. The TTL counts from at.
	AcquireNow(req *leases.AcquireRequest) (token tokens.Token, at clock.Instant)
	// ReleaseNow reports whether it released the lease.
	ReleaseNow(ref leases.Ref) bool
	// Prove returns the proof for a grant. It takes no lock.
	Prove(ref leases.Ref) leases.Proof
}

// directPath holds one domain's untracked leases. Such a lease was granted by AcquireNow, and has
// no timers and no entries in the client's maps, whose locks all domains share. It is tracked like
// any other after trackDelay, or as soon as anything but a successful ReleaseNow happens to it.
type directPath struct {
	defaultTTL atomic.Int64 // a time.Duration: the domain's default TTL, according to session

	mu        sync.Mutex    // guards the fields below and Lease.slot; innermost lock
	session   directSession // nil unless the latest session supports the direct path
	untracked []*Lease      // in no order; Lease.slot is the index
	timer     *clock.Timer  // tracks the leases; nil unless it is pending
	closed    bool          // session stays nil; see closeDirect
}

// acquireDirect takes a free name from a delegate in this process. It returns nil if the caller must
// send a request instead. It may set the domain's default TTL in o.
func (c *Client) acquireDirect(ctx context.Context, name string, o *leaseOptions) *Lease {
	found, ok := c.direct.Load(leases.DomainOf(name))
	if !ok {
		return nil
	}

	sessions := found.(*sessionKeeper)
	if !o.ttlSet {
		o.ttl = time.Duration(sessions.direct.defaultTTL.Load())
	}

	// An untracked lease is not renewed, so it must be tracked well before its first renewal is due.
	interval := o.renewInterval()
	if interval < 2*trackDelay {
		return nil
	}
	if ctx.Err() != nil || c.callsCtx.Err() != nil {
		return nil
	}

	l := new(Lease)
	l.client = c
	l.sessions = sessions
	l.values = ctx
	l.forWork = o.forWork
	l.renewInterval = interval
	l.holder = holder.New(name, o.ttl, rules.Set{}) // all safety rules on; only tests disable any
	l.req.Name = name
	l.req.TTL = o.ttl
	l.req.Owner = o.owner
	l.req.Attributes = o.attributes

	// An attempt ID is public and need only be unique, so it does not need the slower crypto/rand.
	binary.LittleEndian.PutUint64(l.req.Attempt[:8], rand.Uint64())
	binary.LittleEndian.PutUint64(l.req.Attempt[8:], rand.Uint64())

	// Close and notify can find the lease before it is granted, and then wait for mu. The delegate
	// never does, because the lease has no request in flight.
	l.mu.Lock()
	defer l.mu.Unlock()

	s := sessions.addUntracked(l)
	if s == nil {
		return nil
	}

	token, at := s.AcquireNow(&l.req)
	if token == 0 {
		sessions.direct.remove(l)
		return nil
	}

	// The holder, the state machine that decides whether the lease is valid, sees a request and its
	// grant at the same instant. The grant is fresh, so it needs no renewal to confirm it.
	l.direct = s
	l.holder.Attempted(at)
	l.holder.Granted(leases.Grant{Token: token}, at)
	l.releaseOnClose.Store(!o.manualRelease)
	return l
}

// releaseDirect releases an untracked lease whose holder has just ended. If it cannot, it tracks
// the lease and returns false. The caller must hold mu.
func (l *Lease) releaseDirect(successor leases.ID) bool {
	l.end(l.holder.Err())

	// A transfer, or a lease that has already expired, takes the ordinary path.
	if l.releasing && successor.IsZero() {
		released := l.direct.ReleaseNow(l.holder.Ref())
		if released {
			l.sessions.direct.remove(l)
			return true
		}
	}

	l.track()
	return false
}

// track gives an untracked lease the state and timers of any other. The caller must hold mu.
func (l *Lease) track() {
	c := l.client
	l.initTracking(new(tracking))
	l.proof = l.direct.Prove(l.holder.Ref())
	l.direct = nil

	c.mu.Lock()
	c.activate(l)
	c.mu.Unlock()

	c.registerGrant(l, l.holder.Ref())

	c.renewer.add(l, l.holder.SentAt().Add(l.renewDelay()))
	c.deadlines.schedule(&l.expiry, l.holder.Deadline())

	// This comes last, so that the lease can always be found in one place or the other.
	l.sessions.direct.remove(l)
}

// setDirect enables the direct path if s supports it. The client must use the delegate's clock,
// because one reading starts both of their deadlines.
func (k *sessionKeeper) setDirect(s leases.Session) {
	c := k.client
	p := &k.direct
	p.mu.Lock()
	defer p.mu.Unlock()

	p.session = nil
	direct, ok := s.(directSession)
	if !ok || p.closed {
		return
	}

	// Comparing two interfaces can panic unless their values are comparable.
	sameClock := reflect.ValueOf(c.clock).Comparable() && direct.Clock() == c.clock
	if !sameClock {
		return
	}

	p.session = direct
	p.defaultTTL.Store(int64(s.Info().DefaultTTL(k.domain)))
	p.untracked = slices.Grow(p.untracked, 16) // a smaller array could share a cache line
	c.direct.Store(k.domain, k)
}

// The values of closeDirect's argument.
const (
	closeIfEmpty = true
	closeAlways  = false
)

// closeDirect permanently disables the direct path, and reports whether it did. If onlyEmpty is set
// and there are untracked leases, it does nothing.
func (k *sessionKeeper) closeDirect(onlyEmpty bool) bool {
	p := &k.direct
	p.mu.Lock()
	defer p.mu.Unlock()

	if onlyEmpty && len(p.untracked) > 0 {
		return false
	}

	p.session = nil
	p.closed = true
	if p.timer != nil {
		p.timer.Stop()
	}

	k.client.direct.CompareAndDelete(k.domain, k)
	return true
}

// addUntracked adds l and returns the session to acquire it from. If there is none, it does nothing.
func (k *sessionKeeper) addUntracked(l *Lease) directSession {
	p := &k.direct
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.session == nil {
		return nil
	}

	l.slot = int32(len(p.untracked))
	p.untracked = append(p.untracked, l)

	if p.timer == nil {
		p.timer = clock.AfterFunc(k.client.clock, k.client.clock.Now().Add(trackDelay), p.onTimer)
	}
	return p.session
}

// remove takes l out of untracked in constant time, by moving the last lease into its slot.
func (p *directPath) remove(l *Lease) {
	p.mu.Lock()
	defer p.mu.Unlock()

	n := len(p.untracked) - 1
	last := p.untracked[n]
	p.untracked[l.slot] = last
	last.slot = l.slot

	p.untracked[n] = nil
	p.untracked = p.untracked[:n]
}

func (p *directPath) onTimer() {
	p.mu.Lock()
	p.timer = nil
	p.mu.Unlock()
	p.trackAll()
}

// trackAll tracks the leases that are still held.
func (p *directPath) trackAll() {
	// Lease.mu comes before p.mu, so work on a copy.
	p.mu.Lock()
	all := slices.Clone(p.untracked)
	p.mu.Unlock()

	for _, l := range all {
		l.mu.Lock()
		if l.direct != nil && !l.releasing {
			l.track()
		}
		l.mu.Unlock()
	}
}
