package admission

import (
	"hash/fnv"
	"maps"
	"net"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
)

// raiseCPU completes the advice "raise ...".
const raiseCPU = "the CPU request or priority of the members that are short of CPU"

// Capacity describes the clients of the whole cluster.
type Capacity struct {
	Limit     int  // 0 for none
	Lowered   bool // a shortage of CPU has lowered Limit
	Elsewhere int  // the clients of the other members
	// Shared is the limit of most members, or 0. Rules divide it if this member is smaller.
	Shared int
	// RulesElsewhere divides those of each member by rule. An older member reports none.
	RulesElsewhere []RuleClients
}

// RuleClients has the number of one member's clients under each policy rule, by a hash of Quota.ID.
type RuleClients map[uint64]uint32

// ruleKey is the same on all members, and after a reload that keeps the rule's subjects and names.
func ruleKey(rule *quotas.Quota) uint64 {
	h := fnv.New64a()
	h.Write([]byte(rule.ID))
	return h.Sum64()
}

// flag returns the ExhaustedError.Flag for a limit that is usually raised with the given setting.
func (c Capacity) flag(setting string) string {
	if c.Lowered {
		return raiseCPU
	}
	return setting
}

// ClientLimit refuses new clients before there are too many to reconnect within their leases. A client is
// a connection under a policy rule that has an active Session, or has made a call about a lease outside one. It is
// safe for concurrent use.
type ClientLimit struct {
	// Capacity returns the current values, given this member's clients. OnRefusal is called for each refusal here
	// or in a handshake, and must not block. They must not change after the first connection.
	Capacity  func(here int) Capacity
	OnRefusal func()

	mu        sync.Mutex // guards the fields below and every clientState; acquired before the locks of the functions
	here      map[*gatedConn]struct{}
	byRule    RuleClients
	fullUntil time.Time
	full      Capacity // applies until fullUntil
	fullUsed  int      // likewise
}

// clientState is what makes a connection a client.
type clientState struct {
	sessions int
	unary    bool // until it closes
}

func (s clientState) counts() bool { return s.sessions > 0 || s.unary }

// Session makes its connection count as a client, except while it is idle. It is safe for concurrent use.
type Session struct {
	local net.Addr

	mu             sync.Mutex // guards the fields below; acquired before ClientLimit.mu
	idle           *time.Timer
	counted, ended bool
}

// BeginSession counts the connection with the given LocalAddr as a client until the session is idle or ends. If isNew
// is set, the caller holds no lease, and may be refused with an error that matches leases.ErrExhausted.
func BeginSession(local net.Addr, isNew bool) (*Session, error) {
	if err := updateClient(local, isNew, func(c *gatedConn) { c.client.sessions++ }); err != nil {
		return nil, err
	}
	s := &Session{local: local, counted: true}
	s.idle = time.AfterFunc(holderIdleTimeout, func() { s.uncount(false) })
	return s, nil
}

// Touch records activity, and whether it suggests that the client holds or waits for a lease. An idle session counts
// again even at the limit, so that later clients cannot displace a scheduler between its runs.
func (s *Session) Touch(holding bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return
	}
	if !s.counted {
		s.counted = true
		_ = updateClient(s.local, false, func(c *gatedConn) { c.client.sessions++ })
	}
	if holding {
		s.idle.Reset(holderIdleTimeout)
	} else {
		s.idle.Reset(idleTimeout)
	}
}

// End stops counting the session.
func (s *Session) End() {
	s.uncount(true)
	s.idle.Stop()
}

func (s *Session) uncount(end bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.counted {
		_ = updateClient(s.local, false, func(c *gatedConn) { c.client.sessions-- })
	}
	s.counted = false
	s.ended = s.ended || end
}

// CountClient is like BeginSession for a call outside a session. The connection counts until it closes.
func CountClient(local net.Addr, isNew bool) error {
	return updateClient(local, isNew, func(c *gatedConn) { c.client.unary = !c.closed.Load() })
}

func updateClient(local net.Addr, isNew bool, update func(*gatedConn)) error {
	a, ok := local.(gatedAddr)
	if !ok || a.conn.rule.Load() == nil {
		return nil
	}

	c := a.conn
	l := &a.conn.gate.Clients
	rule := a.conn.rule.Load()
	l.mu.Lock()
	defer l.mu.Unlock()
	counted := c.client.counts()
	if isNew && !counted {
		if err := l.checkRoom(rule); err != nil {
			l.OnRefusal()
			c.gate.log.Warn("refusing new clients", "err", err)
			return err
		}
	}

	switch update(c); {
	case c.client.counts() == counted:
	case counted:
		delete(l.here, c)
		key := ruleKey(rule)
		l.byRule[key]--
		if l.byRule[key] == 0 {
			delete(l.byRule, key)
		}
	default:
		c.admitted.Store(true)
		l.here[c] = struct{}{}
		l.byRule[ruleKey(rule)]++
	}
	return nil
}

// checkRoom must be called with mu held.
func (l *ClientLimit) checkRoom(rule *quotas.Quota) error {
	all, c := l.clusterUse()
	if all.Limit == 0 {
		return nil
	}

	own := int(l.byRule[ruleKey(rule)])
	hasUsedReserve := own*reservedPart >= all.Limit
	if all.Used >= all.Limit && hasUsedReserve {
		return &leases.ExhaustedError{Resource: all.Resource, Limit: uint64(all.Limit), Flag: all.Flag}
	}

	u := rule.Use(quotas.Clients, own, all.Limit)
	if u.Used < u.Limit && hasUsedReserve {
		u = l.ruleUse(rule, c)
	}
	if u.Used >= u.Limit { // clients recognize the resource
		flag := c.flag("the max-percent of the policy rule for " + rule.Rule)
		return &leases.ExhaustedError{Resource: u.Resource, Limit: uint64(u.Limit), Flag: flag}
	}
	return nil
}

// ruleUse returns a rule's use in the whole cluster. It must be called with mu held.
func (l *ClientLimit) ruleUse(rule *quotas.Quota, c Capacity) quotas.Use {
	key := ruleKey(rule)
	used := int(l.byRule[key])
	for _, member := range c.RulesElsewhere {
		used += int(member[key])
	}
	return rule.Use(quotas.Clients, used, max(c.Limit, c.Shared))
}

// clusterUse returns the use of the limit, and the capacity that applies. It must be called with mu held.
func (l *ClientLimit) clusterUse() (quotas.Use, Capacity) {
	c := l.Capacity(len(l.here))
	used := len(l.here) + c.Elsewhere
	if c.Limit > 0 && used >= c.Limit {
		l.fullUntil = time.Now().Add(fullPeriod)
		l.full = c
		l.fullUsed = used
	} else if time.Now().Before(l.fullUntil) {
		c.Limit = l.full.Limit
		c.Lowered = l.full.Lowered
		used = l.fullUsed
	}

	flag := c.flag("--max-clients if it is set, or else the members' CPUs")
	return quotas.Use{Resource: quotas.Clients, Used: used, Limit: c.Limit, Flag: flag}, c
}

// Here returns the number of this member's clients. The probes of other members call it, so it also notes
// whether the cluster is full: no new client may have asked before a failover.
func (l *ClientLimit) Here() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.clusterUse()
	return len(l.here)
}

// HereByRule returns a copy of the counts that make up Here.
func (l *ClientLimit) HereByRule() RuleClients {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.byRule)
}

// Cluster returns the clients of the whole cluster, and their limit or 0.
func (l *ClientLimit) Cluster() (clients, limit int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	all, _ := l.clusterUse()
	return all.Used, all.Limit
}

// Use returns the cluster's use of the limit, and that of each rule.
func (l *ClientLimit) Use(rules []*quotas.Quota) []quotas.Use {
	l.mu.Lock()
	defer l.mu.Unlock()
	cluster, c := l.clusterUse()
	if cluster.Limit == 0 {
		return nil
	}
	all := []quotas.Use{cluster}
	for _, q := range rules {
		all = append(all, l.ruleUse(q, c))
	}
	return all
}
