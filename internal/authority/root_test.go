package authority

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
)

func TestForeignRootErrorGivesCauseAndRemedy(t *testing.T) {
	const hint = "use a different cluster name or arbiter table"
	for data, wants := range map[string][]string{
		"hello":                 {`cannot parse "hello"`, hint},
		"{}":                    {`cannot parse "{}"`, "invalid format", hint},
		`{"lock":"nightly"}`:    {`unknown field`, hint},
		`{"format":2,"new":{}}`: {"root register of version 2: this release reads up to 1", "alternatively, " + hint},
	} {
		_, err := DecodeRoot([]byte(data))
		if later := strings.Contains(data, "new"); errors.Is(err, leases.ErrUnreadable) != later || errors.Is(err, ErrForeign) == later {
			t.Errorf("%s: got %v", data, err)
		}
		for _, want := range wants {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: got %v, want %q in it", data, err, want)
			}
		}
	}
	m := New(Config{Cluster: someCluster})
	err := m.checkCluster(Root{Cluster: leases.ID{9}})
	for _, want := range []string{leases.ID{9}.String(), someCluster.String(), "check the cluster name and arbiter table", "an empty data directory"} {
		if !errors.Is(err, ErrForeign) || !strings.Contains(err.Error(), want) {
			t.Errorf("different cluster: got %v, want it to contain %q", err, want)
		}
	}
}

func TestCallTimesOutBeforeNextWrite(t *testing.T) {
	for _, lease := range []time.Duration{MinLease, DefaultLease, MaxLease} {
		if got := CallTimeout(lease); got <= lease/10 || got >= lease/4 {
			t.Errorf("CallTimeout(%v) = %v, want between a tenth and a quarter of the lease", lease, got)
		}
	}
}
