package certexpiry

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"testing"
	"time"
)

const day = 24 * time.Hour

var start = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

func certificate(name string, lifetime, left time.Duration) *x509.Certificate {
	end := start.Add(left)
	return &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotBefore: end.Add(-lifetime), NotAfter: end}
}

// use is a connection with a one-year certificate. Its times are relative to start.
func use(host string, left, opened, seen time.Duration) Use {
	chain := []*x509.Certificate{certificate("job", 365*day, left), certificate("ca", 3650*day, 3000*day)}
	return NewUse([][]*x509.Certificate{chain}, host, start.Add(opened), start.Add(seen))
}

func wantHosts(t *testing.T, report []Use, want string) {
	t.Helper()

	var got string
	for _, u := range report {
		if u.Expiring() {
			got += u.Host
		}
	}
	if got != want {
		t.Errorf("got warnings for %q, want %q", got, want)
	}
}

func TestWarnAt(t *testing.T) {
	for lifetime, want := range map[time.Duration]time.Duration{365 * day: 30 * day, day: 6 * time.Hour} {
		if got := start.Sub(WarnAt(certificate("job", lifetime, 0))); got != want {
			t.Errorf("with a lifetime of %v: warns %v ahead, want %v", lifetime, got, want)
		}
	}
}

func TestCAIsNamedIfARenewalWouldNotHelp(t *testing.T) {
	chain := []*x509.Certificate{certificate("job", day, day), certificate("root", 3650*day, day)}
	if u := NewUse([][]*x509.Certificate{chain}, "a", start, start); u.CA != "root" || !u.Expiring() {
		t.Errorf("got %+v, want the CA to be expiring", u)
	}
}

func TestNightlyClientIsRemembered(t *testing.T) {
	var tracker Tracker
	tracker.Observe(use("a", 20*day, 0, 0))
	tracker.Observe(use("b", 31*day, 0, 0))

	wantHosts(t, tracker.Exchange(nil, nil, start.Add(2*day)), "a")
	wantHosts(t, tracker.Exchange(nil, nil, start.Add(3*day)), "")
}

func TestRenewalEndsTheWarningForItsHost(t *testing.T) {
	var tracker Tracker
	tracker.Observe(use("a", 365*day, time.Second, time.Second))

	// Both hosts had a connection from before.
	tracker.Observe(use("a", 20*day, 0, time.Hour))
	tracker.Observe(use("b", 20*day, 0, time.Hour))

	wantHosts(t, tracker.Exchange(nil, nil, start.Add(time.Hour)), "b")
}

func TestMembersShareWarningsAndRenewals(t *testing.T) {
	var first, second, third Tracker
	now := start.Add(day)

	first.Observe(use("a", 20*day, 0, 0))
	first.Observe(use("b", 20*day, 0, 0))
	second.Observe(use("a", 365*day, day, day))

	report := first.Exchange(nil, nil, now)
	wantHosts(t, third.Exchange(nil, report, now), "ab")
	wantHosts(t, first.Exchange(nil, second.Exchange(nil, report, now), now), "b")

	fromWrongClock := []Use{use("a", 365*day, 350*day, 350*day)}
	wantHosts(t, first.Exchange(nil, fromWrongClock, now), "b")
}

func TestTrackerIsBounded(t *testing.T) {
	var tracker Tracker
	for i := range maxTracked + 100 {
		tracker.Observe(use(fmt.Sprint(i), 365*day, 0, 0))
	}
	for i := range 100 {
		tracker.Observe(use(fmt.Sprint("expiring", i), day, 0, 0))
	}

	if report := tracker.Exchange(nil, nil, start); len(report) != maxReported || len(tracker.uses) != maxTracked {
		t.Errorf("reports %d of %d uses, want %d of %d", len(report), len(tracker.uses), maxReported, maxTracked)
	}
}

// Two processes share a name and a host, and only one is renewed.
func TestRenewalDoesNotHideAnOpenConnection(t *testing.T) {
	var first, second Tracker
	now := start.Add(time.Hour)
	old, renewed := use("a", 20*day, 0, time.Hour), use("a", 365*day, time.Minute, time.Hour)

	report := first.Exchange([]Use{old, renewed}, nil, now)
	wantHosts(t, report, "a")

	relayed := second.Exchange([]Use{renewed}, report, now)
	wantHosts(t, relayed, "a")

	// The old connection has ended.
	report = first.Exchange([]Use{renewed}, relayed, now)
	wantHosts(t, report, "")
	wantHosts(t, second.Exchange([]Use{renewed}, report, now), "")
}
