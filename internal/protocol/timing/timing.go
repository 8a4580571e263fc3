// Package timing relates a lease's TTL to the time that a takeover needs.
//
// The rules here, leases.DefaultTTL and authority.DefaultLease are chosen together: a job whose
// renewal is due just as a site fails is renewed at least Headroom before it would get SIGTERM.
package timing

import (
	"time"

	"github.com/coordd/coordd/leases"
)

// Headroom is the time that the default settings leave between a takeover and SIGTERM.
const Headroom = 2 * time.Second

// RenewInterval returns the longest time from sending a successful request to the next renewal.
func RenewInterval(ttl time.Duration) time.Duration { return ttl / 4 }

// MinEarlyRenewInterval leaves 3 s more of a default lease for a takeover, which covers a second fault (V31).
// Headroom does not count on it.
const MinEarlyRenewInterval = leases.DefaultTTL / 10

// EarlyRenewInterval returns how often a cluster in Raft mode asks holders to renew, or 0 for the usual interval.
// Renewing every lease once takes the given requests. Their rate stays below a quarter of what limit clients cause
// at the default TTL.
func EarlyRenewInterval(requests, limit int) time.Duration {
	if 4*requests >= limit {
		return 0
	}
	return max(MinEarlyRenewInterval, leases.DefaultTTL*time.Duration(requests)/time.Duration(limit))
}

// KillAfter returns the default time from SIGTERM to SIGKILL in coordd run.
func KillAfter(ttl time.Duration) time.Duration { return min(3*time.Second, ttl/4) }

// KillMargin returns the time from SIGKILL to the lease's deadline, in which the signal must take
// effect.
func KillMargin(ttl time.Duration) time.Duration { return max(250*time.Millisecond, ttl/20) }

// MaxOutage returns how long renewals may fail, starting just as one is due, before coordd run
// sends SIGTERM.
func MaxOutage(ttl, killAfter time.Duration) time.Duration {
	return leases.SubDrift(ttl) - RenewInterval(ttl) - KillMargin(ttl) - killAfter
}

// Takeover returns the longest time from the loss of quorum until a holder is renewed in fallback
// mode. It assumes the default election timeout and round trips of up to 100 ms.
func Takeover(authorityLease time.Duration) time.Duration {
	const (
		stepDown = time.Second     // the leader writes the root register until it notices the loss
		requests = 2 * time.Second // arbiter calls, the client's next try and its reclaim
	)
	poll := NewDurations(authorityLease, DefaultElectionTimeout).RootReadInterval
	return stepDown + poll + leases.AddDrift(authorityLease) + requests
}

// Limits for a failback, during which no lease is renewed. They do not depend on the authority lease.
// An import that is abandoned after ImportLimit and ImportTakeoverDelay interrupts renewals for no
// longer than a takeover after a failed election, at the defaults.
const (
	// VerifyLimit is the time in which the arbiter must rewrite all shards before a failback or
	// handover. The rest of ImportLimit is for the root register and the Raft log.
	VerifyLimit = 2500 * time.Millisecond
	// ImportLimit is the time after which the leader abandons an import.
	ImportLimit = 4 * time.Second
	// ImportTakeoverDelay is how much longer the other members wait before they do so.
	ImportTakeoverDelay = time.Second
)

// SurvivingTTL returns the shortest TTL, in whole seconds, with which a job survives a takeover at
// the default KillAfter.
func SurvivingTTL(authorityLease time.Duration) time.Duration {
	ttl := leases.MinTTL
	for ttl < leases.MaxTTL && MaxOutage(ttl, KillAfter(ttl)) < Takeover(authorityLease) {
		ttl += time.Second
	}
	return ttl
}

// TooShort reports whether a takeover can stop a holder that needs killAfter to shut down. An
// authority lease of 0 means a cluster without an arbiter, which has no takeovers.
func TooShort(ttl, killAfter, authorityLease time.Duration) bool {
	return authorityLease > 0 && MaxOutage(ttl, killAfter) < Takeover(authorityLease)
}

// DomainRenewInterval is the time between the renewals of a domain. It is short, because it adds to
// the domain's TTL, which is how long a crashed delegate blocks the domain.
const DomainRenewInterval = time.Second

// DomainTTL returns the TTL, in whole seconds, with which a delegate can grant and renew leases of
// up to maxTTL throughout a takeover (D6). At the defaults it is below the default TTL ceiling.
//
// A takeover after a failed election takes longer. Grants may then pause, but a job with maxTTL keeps running.
func DomainTTL(maxTTL, authorityLease, electionTimeout time.Duration) time.Duration {
	slowTakeover := Takeover(NewDurations(authorityLease, electionTimeout).ElectionWait)
	jobOutage := MaxOutage(maxTTL, KillAfter(maxTTL))
	outage := max(Takeover(authorityLease), slowTakeover-jobOutage)

	ttl := maxTTL.Truncate(time.Second)
	for ttl < leases.MaxTTL && leases.SubDrift(ttl) < maxTTL+DomainRenewInterval+outage {
		ttl += time.Second
	}
	return ttl
}
