package main

import (
	"context"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

// failoverDelay is half of the round trip between any two sites of a failover trial.
const failoverDelay = 15 * time.Millisecond

// topology places processes at numbered sites, and can cut one site off. It is safe for concurrent use.
type topology struct {
	bed     *testbed
	members []member // constant

	mu         sync.Mutex // guards the fields below
	clientSite int        // the site of this process
	lostSite   int
	outage     context.Context // ends when lostSite returns; nil before the first cut
}

// member is a server process at a site.
type member struct {
	name string
	site int
}

// placeClient sets the site that this process's later connections come from.
func (t *topology) placeClient(site int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.clientSite = site
}

// cut holds back all data between site and the others until ctx ends. As with lost packets, no connection is reset.
func (t *topology) cut(ctx context.Context, site int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.lostSite = site
	t.outage = ctx
}

// outageBetween returns a context that ends when two sites are connected again, or nil if they are connected.
func (t *topology) outageBetween(from, to int) context.Context {
	t.mu.Lock()
	defer t.mu.Unlock()

	active := t.outage != nil && t.outage.Err() == nil
	separated := (from == t.lostSite) != (to == t.lostSite)
	if !active || !separated {
		return nil
	}
	return t.outage
}

// link returns the link between two sites.
func (t *topology) link(from, to int) link {
	if from == to {
		return delayBy(0)
	}

	delay := delayBy(failoverDelay)
	return func(sent time.Time) {
		delay(sent)
		if outage := t.outageBetween(from, to); outage != nil {
			<-outage.Done()
		}
	}
}

// route returns the link for a new connection. During a cut, it ignores the connection and then returns nil.
// TCP could not have opened it, so its requests must not arrive when the site returns.
func (t *topology) route(conn net.Conn, from, to int) link {
	outage := t.outageBetween(from, to)
	if outage == nil {
		return t.link(from, to)
	}

	stop := context.AfterFunc(outage, func() { conn.Close() })
	defer stop()

	_, _ = io.Copy(io.Discard, conn)
	return nil
}

// expose returns the address by which all sites reach a server that listens on addr at site.
func (t *topology) expose(addr string, site int) (string, error) {
	return t.bed.proxy(addr, func(conn net.Conn) link {
		from, ok := t.origin(conn)
		if !ok {
			return nil // a guess could let the connection bypass a cut
		}
		return t.route(conn, from, site)
	})
}

// exposeTo is like expose for the connections from one site. It saves the search for their origin, which
// would delay a burst of new connections.
func (t *topology) exposeTo(from int, addr string, site int) (string, error) {
	return t.bed.proxy(addr, func(conn net.Conn) link { return t.route(conn, from, site) })
}

// origin returns the site of the process that dialed conn.
func (t *topology) origin(conn net.Conn) (site int, ok bool) {
	var pids []int
	for _, m := range t.members {
		pids = append(pids, t.bed.pid(m.name))
	}

	i := dialer(conn, append(pids, os.Getpid())...)
	if i < 0 {
		return 0, false
	}
	if i < len(t.members) {
		return t.members[i].site, true
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	return t.clientSite, true
}
