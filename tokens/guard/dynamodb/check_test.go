package dynamodb

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
)

func TestCheckRejectsMissingTableAndWrongKey(t *testing.T) {
	l := newLocal(t)
	for _, m := range modes {
		if err := l.guard(scope, m.options...).Check(t.Context()); err != nil {
			t.Errorf("%s: %v", m.name, err)
		}
	}
	for desc, g := range map[string]*Guard{
		"key schema HASH":     l.guard(scope, Key("other")),
		"a table that exists": New(l.client, "absent", scope),
	} {
		ctx := withToken(t, scope, 7)
		for call, err := range map[string]error{
			"check": g.Check(ctx), "put": g.Put(ctx, "k", nil), "claim": g.Claim(ctx),
		} {
			if !errors.Is(err, guard.ErrInvalid) || !strings.Contains(err.Error(), desc) {
				t.Errorf("%s: got %v, want ErrInvalid and %q", call, err, desc)
			}
		}
	}
}

func TestCheckRejectsUnsafeTableSettings(t *testing.T) {
	table := func(more object) object {
		d := object{
			"KeySchema":            []object{{"AttributeName": "id", "KeyType": "HASH"}},
			"AttributeDefinitions": []object{{"AttributeName": "id", "AttributeType": "S"}},
		}
		for k, v := range more {
			d[k] = v
		}
		return d
	}
	replicas := []object{{"RegionName": "eu-west-1"}}
	for _, tt := range []struct {
		name     string
		describe object // nil: not permitted
		ttl      string // the attribute; empty: not permitted
		want     string // error substring; empty for success
	}{
		{"plain", table(nil), "other", ""},
		{"not permitted", nil, "", ""},
		{"time to live not permitted", table(nil), "", ""},
		{
			"eventual replicas", table(object{"Replicas": replicas, "MultiRegionConsistency": "EVENTUAL"}), "",
			"without replicas",
		},
		{"replicas with unspecified consistency", table(object{"Replicas": replicas}), "", "without replicas"},
		{"legacy global table", table(object{"GlobalTableVersion": "2017.11.29"}), "", "without replicas"},
		{"strong replicas", table(object{"Replicas": replicas, "MultiRegionConsistency": "STRONG"}), "", ""},
		{
			"numeric key", table(object{
				"AttributeDefinitions": []object{{"AttributeName": "id", "AttributeType": "N"}},
			}), "", "key schema",
		},
		{
			"sort key",
			table(object{
				"KeySchema": []object{
					{"AttributeName": "id", "KeyType": "HASH"}, {"AttributeName": "at", "KeyType": "RANGE"},
				},
			}), "", "key schema",
		},
		{"time to live on the token attribute", table(nil), "last_fencing_token", "time to live"},
		{"time to live of tombstones", table(nil), "gone_at", ""},
	} {
		described := 0
		rt := roundTrip(func(r *http.Request) (*http.Response, error) {
			switch operation(r) {
			case "DescribeTable":
				described++
				if tt.describe != nil {
					return respond(r, 200, object{"Table": tt.describe})
				}
				return exception(r, "AccessDeniedException", nil)
			case "DescribeTimeToLive":
				if tt.ttl != "" {
					return respond(r, 200,
						object{"TimeToLiveDescription": object{"TimeToLiveStatus": "ENABLED", "AttributeName": tt.ttl}})
				}
				return exception(r, "AccessDeniedException", nil)
			}
			return respond(r, 200, object{})
		})
		g := New(newClient("http://127.0.0.1:1", rt, false), "documents", scope, ExpireTombstones("gone_at", minKeep))
		ctx := withToken(t, scope, 7)
		for range 2 {
			for call, err := range map[string]error{"check": g.Check(ctx), "claim": g.Claim(ctx)} {
				if tt.want == "" && err != nil ||
					tt.want != "" && (!errors.Is(err, guard.ErrInvalid) || !strings.Contains(err.Error(), tt.want)) {
					t.Errorf("%s: %s: got %v, want %q", tt.name, call, err, tt.want)
				}
			}
		}
		if want := map[bool]int{true: 3, false: 4}[tt.want == ""]; described != want {
			t.Errorf("%s: %d DescribeTable calls, want %d", tt.name, described, want)
		}
	}
}

func TestCheckRunsAgainAfterInvalidCredentials(t *testing.T) {
	for _, code := range []string{"ExpiredTokenException", "UnrecognizedClientException", "InvalidSignatureException"} {
		valid := false
		g := New(newClient("http://127.0.0.1:1", roundTrip(func(r *http.Request) (*http.Response, error) {
			if !valid {
				return exception(r, code, nil)
			}
			return respond(r, 200, object{"Table": object{
				"KeySchema":            []object{{"AttributeName": "id", "KeyType": "HASH"}},
				"AttributeDefinitions": []object{{"AttributeName": "id", "AttributeType": "S"}},
				"Replicas":             []object{{"RegionName": "eu-west-1"}},
			}})
		}), false), "documents", scope)
		ctx := withToken(t, scope, 7)
		if check, claim := g.Check(ctx), g.Claim(ctx); check == nil || claim == nil {
			t.Errorf("%s: got %v and %v, want errors", code, check, claim)
		}
		valid = true
		if err := g.Claim(ctx); !errors.Is(err, guard.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid for the global table", code, err)
		}
	}
}
