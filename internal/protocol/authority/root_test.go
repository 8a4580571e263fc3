package authority

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
)

func TestForeignRootErrorGivesCauseAndRemedy(t *testing.T) {
	const hint = "check --arbiter and --arbiter-id"
	for data, wants := range map[string][]string{
		"hello":              {`cannot parse "hello"`, hint},
		"{}":                 {`cannot parse "{}"`, "invalid format", hint},
		`{"lock":"nightly"}`: {"invalid format", hint},
		`{"format":2,"new":{}}`: {
			"root register of version 2: this release reads up to 1", "upgrade coordd, or " + hint,
		},
	} {
		_, err := DecodeRoot([]byte(data))
		if later := strings.Contains(data, "new"); errors.Is(err, format.ErrUnreadable) != later ||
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
		leases.ID{9}.String(), someCluster.String(), "check --arbiter and --arbiter-id",
		"an empty data directory",
	} {
		if !errors.Is(err, ErrForeign) || !strings.Contains(err.Error(), want) {
			t.Errorf("different cluster: got %v, want it to contain %q", err, want)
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

// storedRootV1 has every field of feature level 1. Do not change it.
const storedRootV1 = `{"format":1,"cluster":"01000000000000000000000000000000",` +
	`"params":{"lease_ms":5000,"max_clock_drift":0.01,"hash":"fnv-1a-64",` +
	`"shards":{"count":8,"bytes":4096},"min_grace_period_ms":30000},` +
	`"epoch":3,"raft_epoch":2,"mode":"fallback","group":"02000000000000000000000000000000",` +
	`"owner":{"node":"a","term":4},"takeover_candidates":["a"],"voters":["a.1"],"ttl_ceiling_ms":30000,` +
	`"grace_done":true,"pinned":true,"members":[{"name":"a","server_id":"a.1","address":"a:1","site":"s"}],` +
	`"history":[{"epoch":3,"mode":"fallback","node":"a","reason":"takeover","at":"2026-01-02T03:04:05Z"}],` +
	`"failback":{"started":true,"forced":true,"failures":1,"cause":"c","next_step":"n"},` +
	`"level":1,"runs_lost":1,` +
	`"proof_key":"0300000000000000000000000000000000000000000000000000000000000000"}`

func TestRootEncodingIsFixedAndIgnoresUnknownFields(t *testing.T) {
	for _, data := range []string{storedRootV1, strings.ReplaceAll(storedRootV1, "{", `{"later":[1],`)} {
		root, err := DecodeRoot([]byte(data))
		if got := string(root.Encode()); err != nil || got != storedRootV1 {
			t.Errorf("%s\nbecame\n%s, %v", data, got, err)
		}
	}
}

func TestPromiseLimitEncodingIsFixed(t *testing.T) {
	for field, want := range map[string]time.Duration{
		``:                           75 * time.Second, // 15 authority leases
		`"promise_limit_ms":5000,`:   5 * time.Second,
		`"promise_limit_ms":100000,`: 100 * time.Second,
	} {
		data := strings.Replace(storedRootV1, `"level"`, field+`"level"`, 1)

		root, err := DecodeRoot([]byte(data))
		if err != nil || root.PromiseLimit() != want || string(root.Encode()) != data {
			t.Errorf("%q: got %v and %v, want %v and the same encoding", field, root.PromiseLimit(), err, want)
		}
	}

	belowLease := strings.Replace(storedRootV1, `"level"`, `"promise_limit_ms":4999,"level"`, 1)
	if _, err := DecodeRoot([]byte(belowLease)); !errors.Is(err, ErrForeign) {
		t.Errorf("a limit below the authority lease: got %v, want %v", err, ErrForeign)
	}
}

func TestRecoveryKeepsFeatureLevel(t *testing.T) {
	old := Root{Level: 2}
	if old.Recovered(someGroup, time.Time{}).Level != 2 {
		t.Error("a recovery would lower the level")
	}
}
