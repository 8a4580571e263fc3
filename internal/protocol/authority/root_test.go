package authority

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/leases"
)

func TestForeignRootErrorGivesCauseAndRemedy(t *testing.T) {
	const hint = "use a different cluster name or arbiter table"
	for data, wants := range map[string][]string{
		"hello":              {`cannot parse "hello"`, hint},
		"{}":                 {`cannot parse "{}"`, "invalid format", hint},
		`{"lock":"nightly"}`: {`unknown field`, hint},
		`{"format":2,"new":{}}`: {
			"root register of version 2: this release reads up to 1", "upgrade coordd, or " + hint,
		},
	} {
		_, err := DecodeRoot([]byte(data))
		if later := strings.Contains(data, "new"); errors.Is(err, leases.ErrUnreadable) != later ||
			errors.Is(err, ErrForeign) == later {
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
	for _, want := range []string{
		leases.ID{9}.String(), someCluster.String(), "check the cluster name and arbiter table",
		"an empty data directory",
	} {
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

func TestProofKeyAppearsOnlyInTheRegister(t *testing.T) {
	root := Root{
		Cluster: someCluster, Group: someGroup, Params: params, Epoch: 1, Mode: Raft,
		CeilingMs: ceiling.Milliseconds(), ProofKey: proof.NewKey(),
	}
	data := root.Encode()
	if got, err := DecodeRoot(data); err != nil || got.ProofKey != root.ProofKey {
		t.Fatalf("the key was not stored: %v", err)
	}
	shown, _ := json.Marshal(root)
	outputs := []string{string(shown)}
	for i := range data {
		for _, damaged := range []string{
			string(data[i:]), "{" + string(data[i:]), string(data[:i]) + "?" + string(data[i+1:]),
		} {
			_, err := DecodeRoot([]byte(damaged))
			outputs = append(outputs, fmt.Sprint(err))
		}
	}
	key, _ := root.ProofKey.MarshalText()
	for _, s := range outputs {
		if strings.Contains(s, string(key[:16])) || strings.Contains(s, string(key[48:])) {
			t.Fatalf("the key appears in %s", s)
		}
	}
	root.ProofKey = proof.Key{}
	if _, err := DecodeRoot(root.Encode()); err == nil {
		t.Error("a root without a key was accepted")
	}
}
