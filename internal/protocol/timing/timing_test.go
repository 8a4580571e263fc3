package timing_test

import (
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

func TestDefaultsSurviveTakeover(t *testing.T) {
	outage, takeover := timing.MaxOutage(leases.DefaultTTL, timing.KillAfter(leases.DefaultTTL)),
		timing.Takeover(authority.DefaultLease)
	if outage < takeover+timing.Headroom {
		t.Errorf("a job survives %v, want %v more than the takeover's %v", outage, timing.Headroom, takeover)
	}
	if leases.DefaultTTL > authority.DefaultCeiling {
		t.Errorf("the default TTL is above the ceiling, %v, so fallback mode cannot grant it", authority.DefaultCeiling)
	}
}

func TestDomainTTL(t *testing.T) {
	for maxTTL, want := range map[time.Duration]time.Duration{
		5 * time.Second:   13 * time.Second, // with 12 s, a takeover after a failed election could stop a job
		leases.DefaultTTL: 27 * time.Second,
		leases.MaxTTL:     leases.MaxTTL,
	} {
		got := timing.DomainTTL(maxTTL, authority.DefaultLease, timing.DefaultElectionTimeout)
		if got != want {
			t.Errorf("for leases of %v: got %v, want %v", maxTTL, got, want)
		}
		if maxTTL <= leases.DefaultTTL && got > authority.DefaultCeiling {
			t.Errorf("for leases of %v: %v is above the default ceiling", maxTTL, got)
		}
	}
}

func TestSurvivingTTL(t *testing.T) {
	for lease, want := range map[time.Duration]time.Duration{
		time.Second:      11 * time.Second,
		2 * time.Second:  13 * time.Second,
		5 * time.Second:  17 * time.Second,
		10 * time.Second: 25 * time.Second,
		time.Minute:      106 * time.Second,
	} {
		if got := timing.SurvivingTTL(lease); got != want {
			t.Errorf("SurvivingTTL(%v) = %v, want %v", lease, got, want)
		}
	}
}

func TestAbandonedImportIsNoLongerThanTakeover(t *testing.T) {
	wait := timing.NewDurations(authority.DefaultLease, timing.DefaultElectionTimeout).ElectionWait
	if got := timing.ImportLimit + timing.ImportTakeoverDelay; got > wait {
		t.Errorf("members abandon an import after %v, want at most %v", got, wait)
	}
}

func TestEarlyRenewalsStayBelowAQuarterOfTheFullLoad(t *testing.T) {
	const limit = 2000
	usual := timing.RenewInterval(leases.DefaultTTL)
	for clients := range 2 * limit {
		d := timing.EarlyRenewInterval(clients, limit)
		if (d == 0) != (clients >= limit/4) || d >= usual || d != 0 && time.Duration(4*clients)*usual > limit*d {
			t.Fatalf("%d clients: got %v", clients, d)
		}
	}
}

func TestDurationsFollowTheSettings(t *testing.T) {
	for _, c := range []struct{ lease, election, want time.Duration }{
		{authority.DefaultLease, timing.DefaultElectionTimeout, 5 * time.Second},
		{authority.DefaultLease, 10 * time.Second, 5 * time.Second},
		{authority.DefaultLease, 600 * time.Millisecond, 3 * time.Second},
		{authority.DefaultLease, 100 * time.Millisecond, authority.DefaultLease},
		{authority.MaxLease, timing.DefaultElectionTimeout, authority.MaxLease},
	} {
		d := timing.NewDurations(c.lease, c.election)
		if d.ElectionWait != c.want || d.RootReadInterval != c.want/10 {
			t.Errorf("lease %v, election timeout %v: got %+v, want a wait of %v", c.lease, c.election, d, c.want)
		}
	}
}
