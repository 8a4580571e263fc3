package certexpiry

import (
	"cmp"
	"crypto/x509"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// retention is how long a certificate counts as in use after its last connection. It covers a nightly
	// client that misses a night.
	retention = 50 * time.Hour
	// maxSkew is how far in the future a use may be. A later one comes from a wrong clock, and would never end.
	maxSkew = time.Minute

	maxTracked  = 16384
	maxReported = 16
	maxName     = 128 // bytes of a common name
)

// Client is a common name at one host. Clients often share a certificate, and each host's copy is renewed apart.
type Client struct{ Name, Host string }

// Use describes a certificate that a client has presented.
type Use struct {
	Client
	CA        string    // the common name of the CA, if that expires first
	Expires   time.Time // of the first certificate in the chain to expire
	WarnAt    time.Time
	Presented time.Time // when the connection was opened
	Seen      time.Time // when the client last had a connection
	Open      bool      // in a report: the reporting member has a connection with it now
}

// NewUse describes a connection from host that is open now. chains are its verified chains.
func NewUse(chains [][]*x509.Certificate, host string, opened, now time.Time) Use {
	leaf := chains[0][0]
	first := First(chains)

	u := Use{
		Client:  Client{Name: Name(leaf), Host: host},
		Expires: first.NotAfter, WarnAt: WarnAt(first), Presented: opened, Seen: now,
	}
	if first != leaf {
		u.CA = Name(first)
	}

	return u
}

// Name returns the common name of cert, or else its subject, as short and valid UTF-8.
func Name(cert *x509.Certificate) string {
	name := cert.Subject.CommonName
	if name == "" {
		name = cert.Subject.String()
	}

	return strings.ToValidUTF8(name[:min(len(name), maxName)], "?")
}

// Expiring reports whether the certificate was in use when it expired soon. A client that left
// before that may have renewed it in time.
func (u Use) Expiring() bool { return !u.Seen.Before(u.WarnAt) }

func (u Use) current(now time.Time) bool {
	age := now.Sub(u.Seen)
	return age > -maxSkew && age < retention
}

// Tracker remembers the latest Use of each client. Members exchange their reports, so each knows of all
// clients, also after its restart. The zero value is ready, and it is safe for concurrent use.
type Tracker struct {
	mu   sync.Mutex // guards uses
	uses map[Client]Use
}

// Observe records u. Of a client's past connections, the newest decides, because an older one may have been
// opened before a renewal. A full Tracker accepts a new client only if u is expiring.
func (t *Tracker) Observe(u Use) {
	t.mu.Lock()
	defer t.mu.Unlock()

	old, known := t.uses[u.Client]
	if !known && !t.makeRoom(u) {
		return
	}

	latest := u
	if old.Presented.After(u.Presented) {
		latest = old
	}

	latest.Open = false
	latest.Seen = slices.MaxFunc([]time.Time{old.Seen, u.Seen}, time.Time.Compare)

	if t.uses == nil {
		t.uses = map[Client]Use{}
	}

	t.uses[u.Client] = latest
}

// makeRoom reports whether u fits. The caller must hold mu.
func (t *Tracker) makeRoom(u Use) bool {
	if len(t.uses) < maxTracked {
		return true
	}
	if !u.Expiring() {
		return false
	}

	// It looks at only a few, because a handshake waits for it.
	tries := 0
	for client, other := range t.uses {
		if !other.Expiring() || other.Expires.After(u.Expires) {
			delete(t.uses, client)
			return true
		}
		tries++
		if tries == 32 {
			break
		}
	}
	return false
}

// Exchange takes in this member's open connections and the other members' reports, and returns this member's
// report. That has the 16 expiring uses that end first, followed by up to 16 renewals that the others have missed.
//
// A renewal does not hide a certificate on an open connection, because processes may share a name and a host.
func (t *Tracker) Exchange(open, others []Use, now time.Time) []Use {
	connected := map[Client]Use{} // the first to expire on an open connection to any member
	addConnected := func(u Use) {
		first, found := connected[u.Client]
		if u.Expiring() && (!found || u.Expires.Before(first.Expires)) {
			connected[u.Client] = u
		}
	}

	for _, u := range open {
		t.Observe(u)
		u.Open = true
		addConnected(u)
	}

	warned := map[Client]bool{}
	for _, u := range others {
		if !u.current(now) {
			continue
		}

		t.Observe(u)
		warned[u.Client] = warned[u.Client] || u.Expiring()
		if u.Open {
			u.Open = false // or the members would confirm it to each other forever
			addConnected(u)
		}
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	maps.DeleteFunc(t.uses, func(_ Client, u Use) bool { return !u.current(now) })

	expiring := slices.Collect(maps.Values(connected))
	var renewed []Use
	for _, u := range t.uses {
		if _, listed := connected[u.Client]; listed {
			continue
		}

		if u.Expiring() {
			expiring = append(expiring, u)
		} else if warned[u.Client] {
			renewed = append(renewed, u)
		}
	}

	return slices.Concat(earliest(expiring), earliest(renewed))
}

func earliest(uses []Use) []Use {
	slices.SortFunc(uses, func(a, b Use) int {
		return cmp.Or(a.Expires.Compare(b.Expires), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Host, b.Host))
	})

	return uses[:min(len(uses), maxReported)]
}
