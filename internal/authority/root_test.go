package authority

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
)

// Who finds a root register in the way is told what was found, and what to do.
func TestForeignSaysWhatToDo(t *testing.T) {
	const elsewhere = "give this cluster another name in the arbiter, or another table"
	for data, says := range map[string][]string{
		"hello":                 {`it holds "hello"`, elsewhere},
		"{}":                    {`it holds "{}"`, "invalid format", elsewhere},
		`{"lock":"nightly"}`:    {`unknown field`, elsewhere},
		`{"format":2,"new":{}}`: {"root register of version 2: this release reads up to 1", "run one, or " + elsewhere},
	} {
		_, err := DecodeRoot([]byte(data))
		if later := strings.Contains(data, "new"); errors.Is(err, leases.ErrUnreadable) != later || errors.Is(err, ErrForeign) == later {
			t.Errorf("%s: got %v", data, err)
		}
		for _, words := range says {
			if err == nil || !strings.Contains(err.Error(), words) {
				t.Errorf("%s: got %v, want %q in it", data, err, words)
			}
		}
	}
	m := New(Config{Cluster: someCluster})
	err := m.checkCluster(Root{Cluster: leases.ID{9}})
	for _, words := range []string{leases.ID{9}.String(), someCluster.String(), "its own cluster's name and table", "an empty data folder"} {
		if !errors.Is(err, ErrForeign) || !strings.Contains(err.Error(), words) {
			t.Errorf("another cluster's: got %v, want %q in it", err, words)
		}
	}
}

// A call has ended before the next write of R is due.
func TestCallTimeout(t *testing.T) {
	for _, lease := range []time.Duration{MinLease, DefaultLease, MaxLease} {
		if got := CallTimeout(lease); got <= lease/10 || got >= lease/4 {
			t.Errorf("L = %v: got %v, want less than L/4, by some", lease, got)
		}
	}
}
