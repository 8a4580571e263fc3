package transport

import "time"

// reconnectState is what a Conn remembers in order to replace a session before its leases end. A
// session is the stream over which a client renews leases at one node. Conn.mu guards all fields.
//
// A client could simply search all addresses whenever a session ends. But after a failover every
// client does so at once, and each new connection costs a member a TLS handshake. So standby.go keeps
// a spare connection to another site, and reopen.go uses these facts to pick one member to ask.
//
// An empty address means that there is none. A domain is a group of names that one member grants, and
// has its own session. A twin is a second name, and so a second connection, for a load balancer's
// address.
type reconnectState struct {
	// estimate is the latest leases.Info.ReconnectTime: how long the node expects its clients to need
	// for their handshakes. See manyClients.
	estimate time.Duration

	// These fields describe the standby.
	standbys       []string          // the candidates; the first is the standby; nil until some are offered
	offered        []string          // the members that suit a standby, by their own addresses
	forServingNode bool              // the session at the serving node has chosen them, not a domain's
	twin           string            // the other name of the session's address, if that is the only balancer
	backends       map[string]string // by configured address, the member that its latest check reached
	membersFailed  bool              // the latest check of a member's own, unconfigured address failed
	disturbed      time.Time         // when the standby, or the session that chose it, last ended

	// abandoned is where the client itself closed its session at the serving node, as it does after a
	// timeout. If refused is set, it is instead a member that refused the next session while it was
	// probably stopping. A new session at the serving node clears both.
	abandoned string
	refused   bool

	// These fields outlast the next session.
	stopped  string    // where a session last broke or lost its leader, as in a restart
	redialed time.Time // when a broken connection to a balancer was replaced, or zero; see mayBalance

	outages map[string]outage           // by domain, or "" for the serving node
	pending map[pendingKey]*pendingOpen // requests for a session that no caller is waiting for
}

// manyClients reports whether the cluster has so many clients that their handshakes would delay a
// failover. A slow member is then more likely busy than lost.
func (r *reconnectState) manyClients() bool { return r.estimate > 0 }

// outage lasts from the end of a session until it is replaced. The zero value means that no session
// has ended.
type outage struct {
	began       time.Time
	link        *link     // the connection of that session
	abandoned   string    // like reconnectState.abandoned, for the session of a domain
	waits       int       // requests for a session that timed out in a member's queue
	queuedSince time.Time // the start of the first such request since the last search, or zero
}

// broken reports whether the member closed the connection, instead of going silent. Another balancer
// that is slow is then more likely busy than leading to a lost site.
func (o outage) broken() bool { return o.link != nil && o.link.broken.Load() }

// queuedTooLong reports whether the client should stop waiting in members' queues, and search.
func (o outage) queuedTooLong() bool {
	return !o.queuedSince.IsZero() && time.Since(o.queuedSince) >= maxQueueTime
}

// setOutage records the outage of domain. It forgets the other domains if there are too many.
func (r *reconnectState) setOutage(domain string, o outage) {
	if r.outages == nil || len(r.outages) > maxDelegates {
		r.outages = map[string]outage{}
	}
	r.outages[domain] = o
}

// timedOut reports whether the client itself gave up the session of o, or that at the serving node.
// A site may then have gone silent.
func (r *reconnectState) timedOut(o outage) bool { return r.abandoned != "" || o.abandoned != "" }
