package gateway_test

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// recording returns a cluster that stores each request in got and returns the response of the
// matching type.
func recording(got *proto.Message, responses ...proto.Message) *cluster {
	find := func(into proto.Message) {
		for _, a := range responses {
			if a.ProtoReflect().Descriptor() == into.ProtoReflect().Descriptor() {
				proto.Merge(into, a)
			}
		}
	}
	return &cluster{
		acquire:  record[coorddv1.AcquireRequest, coorddv1.AcquireResponse](got, find),
		withdraw: record[coorddv1.WithdrawRequest, coorddv1.WithdrawResponse](got, find),
		renew:    record[coorddv1.RenewRequest, coorddv1.RenewResponse](got, find),
		reclaim:  record[coorddv1.ReclaimRequest, coorddv1.ReclaimResponse](got, find),
		release:  record[coorddv1.ReleaseRequest, coorddv1.ReleaseResponse](got, find),
		transfer: record[coorddv1.TransferRequest, coorddv1.TransferResponse](got, find),
		get:      record[coorddv1.GetRequest, coorddv1.GetResponse](got, find),
		list:     record[coorddv1.ListRequest, coorddv1.ListResponse](got, find),
		queue:    record[coorddv1.QueueRequest, coorddv1.QueueResponse](got, find),
		check:    record[coorddv1.CheckRequest, coorddv1.CheckResponse](got, find),
		status:   record[coorddv1.StatusRequest, coorddv1.StatusResponse](got, find),
		watch: func(r *coorddv1.WatchRequest, stream watchStream) error {
			*got = r
			m := new(coorddv1.WatchResponse)
			find(m)
			return stream.Send(m)
		},

		putCheckpoint:     record[coorddv1.PutCheckpointRequest, coorddv1.PutCheckpointResponse](got, find),
		getCheckpoint:     record[coorddv1.GetCheckpointRequest, coorddv1.GetCheckpointResponse](got, find),
		listCheckpoints:   record[coorddv1.ListCheckpointsRequest, coorddv1.ListCheckpointsResponse](got, find),
		resolveCheckpoint: record[coorddv1.ResolveCheckpointRequest, coorddv1.ResolveCheckpointResponse](got, find),
		watchCheckpoints: func(r *coorddv1.WatchCheckpointsRequest, stream checkpointStream) error {
			*got = r
			m := new(coorddv1.WatchCheckpointsResponse)
			find(m)
			return stream.Send(m)
		},
		publish: record[coorddv1.PublishRequest, coorddv1.PublishResponse](got, find),
		subscribe: func(r *coorddv1.SubscribeRequest, stream messageStream) error {
			*got = r
			m := new(coorddv1.SubscribeResponse)
			find(m)
			return stream.Send(m)
		},
		listTopics: record[coorddv1.ListTopicsRequest, coorddv1.ListTopicsResponse](got, find),
	}
}

func record[Q, R any, PQ interface {
	*Q
	proto.Message
}, PR interface {
	*R
	proto.Message
}](got *proto.Message, find func(proto.Message)) func(context.Context, *Q) (*R, error) {
	return func(_ context.Context, q *Q) (*R, error) {
		*got = PQ(q)
		r := new(R)
		find(PR(r))
		return r, nil
	}
}

const (
	session = "0d6e1a7bf3c94f52a8c0de5b7a91c3e4"
	attempt = "9b1f4c02d7e8456fa3b6c8d90e1f2a3b"
)

func TestEveryCallMapsToJSON(t *testing.T) {
	owner := &coorddv1.Owner{Label: "billing", Site: "aws", Host: "host7", Pid: 12}
	const ownerJSON = `{"label":"billing","site":"aws","host":"host7","pid":12}`
	// The largest token, which must not be rounded.
	const token, tokenJSON = uint64(1<<53 - 1), `"9007199254740991"`
	for _, tt := range []struct {
		name, method, path, body string
		want, response           proto.Message
		responseJSON             string
	}{
		{
			name: "acquire", method: "POST", path: "/v1/acquire",
			body: `{"name": "a/b:c d\u00fc\"", "session": "` + session + `", "attempt": "` + attempt +
				`", "ttl_ms": 15000, "wait_ms": 4294967295, "owner": ` + ownerJSON + `, "attributes": "AAH/"}`,
			want: &coorddv1.AcquireRequest{
				Name: `a/b:c dü"`, Session: session, Attempt: attempt, TtlMs: 15000, WaitMs: 1<<32 - 1, Owner: owner,
				Attributes: []byte{0, 1, 255},
			},
			response: &coorddv1.AcquireResponse{
				Name: `a/b:c dü"`, Session: session, Attempt: attempt, Token: token, TtlMs: 15000,
				AcquiredAtUnixMs: 1767225600000, Waited: true,
			},
			responseJSON: `{"name":"a/b:c dü\"","session":"` + session + `","attempt":"` + attempt + `","token":` +
				tokenJSON + `,"ttl_ms":15000,"acquired_at_unix_ms":"1767225600000","waited":true,"proof":"","renew_interval_ms":0}`,
		},
		{
			name: "acquire, minimal", method: "POST", path: "/v1/acquire", body: `{"name":"a","ttl_ms":1000}`,
			want:         &coorddv1.AcquireRequest{Name: "a", TtlMs: 1000},
			response:     &coorddv1.AcquireResponse{Name: "a", Token: 1},
			responseJSON: `{"name":"a","session":"","attempt":"","token":"1","ttl_ms":0,"acquired_at_unix_ms":"0","waited":false,"proof":"","renew_interval_ms":0}`,
		},
		{
			name: "acquire, camelCase names", method: "POST", path: "/v1/acquire",
			body:         `{"name":"a","ttlMs":1000,"waitMs":"7"}`,
			want:         &coorddv1.AcquireRequest{Name: "a", TtlMs: 1000, WaitMs: 7},
			response:     &coorddv1.AcquireResponse{},
			responseJSON: `{"name":"","session":"","attempt":"","token":"0","ttl_ms":0,"acquired_at_unix_ms":"0","waited":false,"proof":"","renew_interval_ms":0}`,
		},
		{
			name: "withdraw", method: "POST", path: "/v1/withdraw",
			body:     `{"name":"a","session":"` + session + `","attempt":"` + attempt + `"}`,
			want:     &coorddv1.WithdrawRequest{Name: "a", Session: session, Attempt: attempt},
			response: &coorddv1.WithdrawResponse{}, responseJSON: `{}`,
		},
		{
			name: "renew", method: "POST", path: "/v1/renew",
			body:     `{"name":"a","session":"` + session + `","token":` + tokenJSON + `}`,
			want:     &coorddv1.RenewRequest{Name: "a", Session: session, Token: token},
			response: &coorddv1.RenewResponse{RenewIntervalMs: 2000}, responseJSON: `{"renew_interval_ms":2000}`,
		},
		{
			name: "renew, the token as a number", method: "POST", path: "/v1/renew",
			body:     `{"name":"a","session":"` + session + `","token":9007199254740991}`,
			want:     &coorddv1.RenewRequest{Name: "a", Session: session, Token: token},
			response: &coorddv1.RenewResponse{RenewIntervalMs: 2000}, responseJSON: `{"renew_interval_ms":2000}`,
		},
		{
			name: "reclaim", method: "POST", path: "/v1/reclaim",
			body: `{"name":"a","session":"` + session + `","token":` + tokenJSON +
				`,"epoch":2,"ttl_ms":15000,"owner":` + ownerJSON +
				`,"attributes":"AAH/","acquired_at_unix_ms":"1767225600000"}`,
			want: &coorddv1.ReclaimRequest{
				Name: "a", Session: session, Token: token, Epoch: 2, TtlMs: 15000, Owner: owner,
				Attributes: []byte{0, 1, 255}, AcquiredAtUnixMs: 1767225600000,
			},
			response: &coorddv1.ReclaimResponse{}, responseJSON: `{}`,
		},
		{
			name: "release", method: "POST", path: "/v1/release",
			body:     `{"name":"a","session":"` + session + `","token":` + tokenJSON + `}`,
			want:     &coorddv1.ReleaseRequest{Name: "a", Session: session, Token: token},
			response: &coorddv1.ReleaseResponse{}, responseJSON: `{}`,
		},
		{
			name: "transfer", method: "POST", path: "/v1/transfer",
			body:     `{"name":"a","session":"` + session + `","token":` + tokenJSON + `,"to":"` + attempt + `"}`,
			want:     &coorddv1.TransferRequest{Name: "a", Session: session, Token: token, To: attempt},
			response: &coorddv1.TransferResponse{}, responseJSON: `{"transferred":false}`,
		},
		{
			name: "get", method: "GET", path: "/v1/lease?name=a%2Fb%3Ac+d%C3%BC%26",
			want: &coorddv1.GetRequest{Name: "a/b:c dü&"},
			response: &coorddv1.GetResponse{
				Lease: &coorddv1.LeaseStatus{
					Name: "a", Held: true, Token: token, Owner: owner, TtlMs: 1, Attributes: []byte("x"),
					MaxRemainingMs: 2, Waiters: 3,
				},
			},
			responseJSON: `{"lease":{"name":"a","held":true,"token":` + tokenJSON + `,"owner":` + ownerJSON +
				`,"acquired_at_unix_ms":"0","ttl_ms":1,"max_remaining_ms":2,"waiters":3,"attributes":"eA==","last":null,"broken":false}}`,
		},
		{
			name: "get, free name", method: "GET", path: "/v1/lease?name=a",
			want: &coorddv1.GetRequest{Name: "a"},
			response: &coorddv1.GetResponse{
				Lease: &coorddv1.LeaseStatus{
					Name: "a", Last: &coorddv1.NotHeld{
						Name: "a", Token: 3, Reason: coorddv1.EndReason_END_REASON_EXPIRED,
					},
				},
			},
			responseJSON: `{"lease":{"name":"a","held":false,"token":"0","owner":null,"acquired_at_unix_ms":"0","ttl_ms":0,"max_remaining_ms":0,"waiters":0,"attributes":"","last":{"name":"a","token":"3","reason":"END_REASON_EXPIRED","next_token":"0"},"broken":false}}`,
		},
		{
			name: "list", method: "GET", path: "/v1/leases?prefix=a%2F&after=a%2Fb&limit=10",
			want:         &coorddv1.ListRequest{Prefix: "a/", After: "a/b", Limit: 10},
			response:     &coorddv1.ListResponse{Epoch: 1, Revision: 1 << 60, Next: "a/z"},
			responseJSON: `{"epoch":1,"revision":"1152921504606846976","leases":[],"next":"a/z"}`,
		},
		{
			name: "list, all", method: "GET", path: "/v1/leases", want: &coorddv1.ListRequest{},
			response: &coorddv1.ListResponse{}, responseJSON: `{"epoch":0,"revision":"0","leases":[],"next":""}`,
		},
		{
			name: "queue", method: "GET", path: "/v1/queue?name=a",
			want: &coorddv1.QueueRequest{Name: "a"},
			response: &coorddv1.QueueResponse{
				Waiters: []*coorddv1.Waiter{{Position: 1, Id: attempt, Owner: owner, WaitingMs: 1234}},
			},
			responseJSON: `{"waiters":[{"position":1,"id":"` + attempt + `","owner":` + ownerJSON +
				`,"waiting_ms":"1234"}]}`,
		},
		{
			name: "check", method: "GET", path: "/v1/check?name=a%2Fb&token=9007199254740990",
			want: &coorddv1.CheckRequest{Name: "a/b", Token: token - 1},
			response: &coorddv1.CheckResponse{
				TokenState: coorddv1.TokenState_TOKEN_STATE_SUPERSEDED, NewestToken: token,
				Reason: coorddv1.EndReason_END_REASON_EXPIRED,
			},
			responseJSON: `{"token_state":"TOKEN_STATE_SUPERSEDED","newest_token":` + tokenJSON +
				`,"reason":"END_REASON_EXPIRED","broken":false}`,
		},
		{
			name: "check, ended for an unknown reason", method: "GET", path: "/v1/check?name=a&token=1",
			want:         &coorddv1.CheckRequest{Name: "a", Token: 1},
			response:     &coorddv1.CheckResponse{TokenState: coorddv1.TokenState_TOKEN_STATE_ENDED},
			responseJSON: `{"token_state":"TOKEN_STATE_ENDED","newest_token":"0","reason":"END_REASON_UNSPECIFIED","broken":false}`,
		},
		{
			name: "status", method: "GET", path: "/v1/status", want: &coorddv1.StatusRequest{},
			response: &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Node: "n1", Serving: true}},
			responseJSON: `{"cluster":{"cluster":"","node":"n1","version":"","leader":"","leader_address":"","serving":true,"state":"","term":"0","epoch":0,"revision":"0",` +
				`"leases":"0","waiters":"0","election_timeout_ms":0,"members":[],"authority":null,"drills":false,"job_state":null,"renew_error":"","domains":[],"other_full_quotas":[],"unjoined":[],"feature_level":0,"expiring_certificates":[],"failing_parts":[]},"lease":null,"verdict":null}`,
		},
		{
			name: "status with an arbiter", method: "GET", path: "/v1/status", want: &coorddv1.StatusRequest{},
			response: &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Authority: &coorddv1.Authority{
				Mode: "fallback", Epoch: 2, RaftEpoch: 1, TakeoverCandidates: []string{"n1"}, GraceRemainingMs: 7,
				MaxClockDrift: 0.01,
				History: []*coorddv1.AuthorityChange{
					{Epoch: 2, Mode: "fallback", Node: "n1", Reason: "takeover", AtUnixMs: 1767225600000},
				},
			}}},
			responseJSON: `{"cluster":{"cluster":"","node":"","version":"","leader":"","leader_address":"","serving":false,"state":"","term":"0","epoch":0,"revision":"0",` +
				`"leases":"0","waiters":"0","election_timeout_ms":0,"members":[],"authority":{"mode":"fallback","epoch":2,"raft_epoch":1,"group":"","owner":"","owner_term":"0","sequence":"0",` +
				`"takeover_candidates":["n1"],"ttl_ceiling_ms":0,"grace_done":false,"grace_remaining_ms":7,"pinned":false,"lease_ms":0,"max_clock_drift":0.01,"window_remaining_ms":0,"window_source":"","arbiter":null,"shards":null,` +
				`"history":[{"epoch":2,"mode":"fallback","node":"n1","reason":"takeover","at_unix_ms":"1767225600000"}],"partitioned":[],"rebootstrap_wait":"","failback_wait":"","failback_next_step":"","runs_paused":false,"arbiter_id":"","any_arbiter_id":false,"holder_wait_ms":0,"ephemeral":false,"candidates_dead":false,"stability_wait_ms":0},"drills":false,"job_state":null,"renew_error":"","domains":[],"other_full_quotas":[],"unjoined":[],"feature_level":0,"expiring_certificates":[],"failing_parts":[]},"lease":null,"verdict":null}`,
		},
		{
			name: "status of a lease", method: "GET", path: "/v1/status?name=a",
			want:     &coorddv1.StatusRequest{Name: "a"},
			response: &coorddv1.StatusResponse{}, responseJSON: `{"cluster":null,"lease":null,"verdict":null}`,
		},
		{
			name: "watch", method: "GET", path: "/v1/watch?prefix=a&epoch=1&revision=18446744073709551615",
			want: &coorddv1.WatchRequest{Prefix: "a", Epoch: 1, Revision: 1<<64 - 1},
			response: &coorddv1.WatchResponse{Epoch: 1, Revision: 2, Changes: []*coorddv1.Change{
				{
					Revision: 2, Kind: coorddv1.ChangeKind_CHANGE_KIND_GRANTED, Name: "a", Token: token, Owner: owner,
					TtlMs: 1000, Attributes: []byte("x"),
				},
			}},
			responseJSON: `{"result":{"epoch":1,"revision":"2","changes":[{"revision":"2","kind":"CHANGE_KIND_GRANTED","name":"a","token":` +
				tokenJSON +
				`,"next_token":"0","free":false,"owner":` + ownerJSON +
				`,"ttl_ms":1000,"attributes":"eA==","acquired_at_unix_ms":"0"}]}}`,
		},
		{
			name: "put checkpoint", method: "POST", path: "/v1/checkpoint/put",
			body: `{"lease":"a/b","key":"k","token":` + tokenJSON + `,"writer":"` + session +
				`","n":"9007199254740993","data":"AAH/","context":"1.AA","confirm":"CONFIRMATION_ALL","read_token":` +
				tokenJSON + `}`,
			want: &coorddv1.PutCheckpointRequest{
				Lease: "a/b", Key: "k", Token: token, Writer: session, N: 1<<53 + 1, Data: []byte{0, 1, 255},
				Context: "1.AA", Confirm: coorddv1.Confirmation_CONFIRMATION_ALL, ReadToken: token,
			},
			response: &coorddv1.PutCheckpointResponse{
				Receipt: &coorddv1.Receipt{
					Dot: "a:1", Context: "1.BB", Confirmed: coorddv1.Confirmation_CONFIRMATION_ALL,
					Missing: []string{"n2"},
				},
			},
			responseJSON: `{"receipt":{"dot":"a:1","context":"1.BB","confirmed":"CONFIRMATION_ALL","missing":["n2"]}}`,
		},
		{
			name: "delete a checkpoint", method: "POST", path: "/v1/checkpoint/put",
			body: `{"lease":"a","key":"k","token":"1","writer":"` + session + `","n":1,"delete":true}`,
			want: &coorddv1.PutCheckpointRequest{
				Lease: "a", Key: "k", Token: 1, Writer: session, N: 1, Delete: true,
			},
			response: &coorddv1.PutCheckpointResponse{}, responseJSON: `{"receipt":null}`,
		},
		{
			name: "get checkpoint", method: "GET", path: "/v1/checkpoint?lease=a%2Fb&key=k&complete=true&seen=1.AA",
			want: &coorddv1.GetCheckpointRequest{Lease: "a/b", Key: "k", Complete: true, Seen: "1.AA"},
			response: &coorddv1.GetCheckpointResponse{Complete: true, Checkpoint: &coorddv1.Checkpoint{
				Lease: "a/b", Key: "k", Context: "1.BB", N: 7,
				Winner: &coorddv1.CheckpointVersion{
					Dot: "a:1", Token: token, Writer: session, N: 7, Data: []byte("x"), Bytes: 1, Node: "n1",
					Site: "aws", AtUnixMs: 1767225600000,
				},
				Others: []*coorddv1.CheckpointVersion{{Dot: "b:1", Deleted: true}},
			}},
			responseJSON: `{"checkpoint":{"lease":"a/b","key":"k","winner":{"dot":"a:1","token":` + tokenJSON +
				`,"writer":"` + session +
				`","n":"7","deleted":false,"data":"eA==","bytes":1,"node":"n1","site":"aws","at_unix_ms":"1767225600000"},` +
				`"others":[{"dot":"b:1","token":"0","writer":"","n":"0","deleted":true,"data":"","bytes":0,"node":"","site":"","at_unix_ms":"0"}],"context":"1.BB","n":"7"},"complete":true,"missing":[],"lost":false,"min_token":"0"}`,
		},
		{
			name: "list checkpoints", method: "GET",
			path: "/v1/checkpoints?prefix=a%2F&after_lease=a%2Fb&after_key=k&limit=10&deleted=true",
			want: &coorddv1.ListCheckpointsRequest{
				Prefix: "a/", AfterLease: "a/b", AfterKey: "k", Limit: 10, Deleted: true,
			},
			response:     &coorddv1.ListCheckpointsResponse{NextLease: "a/z", NextKey: "k"},
			responseJSON: `{"checkpoints":[],"next_lease":"a/z","next_key":"k"}`,
		},
		{
			name: "resolve", method: "POST", path: "/v1/checkpoint/resolve",
			body: `{"lease":"a","key":"k","drop":["a:1","b:2"],"confirm":"CONFIRMATION_LOCAL"}`,
			want: &coorddv1.ResolveCheckpointRequest{
				Lease: "a", Key: "k", Drop: []string{"a:1", "b:2"}, Confirm: coorddv1.Confirmation_CONFIRMATION_LOCAL,
			},
			response: &coorddv1.ResolveCheckpointResponse{}, responseJSON: `{"receipt":null}`,
		},
		{
			name: "watch checkpoints", method: "GET", path: "/v1/checkpoints/watch?prefix=a",
			want:         &coorddv1.WatchCheckpointsRequest{Prefix: "a"},
			response:     &coorddv1.WatchCheckpointsResponse{},
			responseJSON: `{"result":{"checkpoint":null}}`,
		},
		{
			name: "publish", method: "POST", path: "/v1/publish",
			body: `{"topic":"stock","payload":"AAH/","after":"1.AA","publisher":"` + session +
				`","count":"3","confirm":"CONFIRMATION_TWO_SITES"}`,
			want: &coorddv1.PublishRequest{
				Topic: "stock", Payload: []byte{0, 1, 255}, After: "1.AA", Publisher: session, Count: 3,
				Confirm: coorddv1.Confirmation_CONFIRMATION_TWO_SITES,
			},
			response: &coorddv1.PublishResponse{
				Id: "a:1", Position: "1.BB", Confirmed: coorddv1.Confirmation_CONFIRMATION_TWO_SITES,
			},
			responseJSON: `{"id":"a:1","position":"1.BB","confirmed":"CONFIRMATION_TWO_SITES","missing":[]}`,
		},
		{
			name: "subscribe", method: "GET", path: "/v1/subscribe?topic=stock&from=1.AA&follow=true",
			want: &coorddv1.SubscribeRequest{Topic: "stock", From: "1.AA", Follow: true},
			response: &coorddv1.SubscribeResponse{
				Position: "1.BB", Message: &coorddv1.Message{
					Id: "a:1", After: "1.AA", Payload: []byte("x"), Publisher: session, Count: 3, Node: "n1",
					Site: "aws", AtUnixMs: 1767225600000,
				},
			},
			responseJSON: `{"result":{"position":"1.BB","message":{"id":"a:1","after":"1.AA","payload":"eA==","publisher":"` +
				session + `","count":"3","node":"n1","site":"aws","at_unix_ms":"1767225600000"},` +
				`"missed":null}}`,
		},
		{
			name: "list topics", method: "GET", path: "/v1/topics?prefix=st",
			want: &coorddv1.ListTopicsRequest{Prefix: "st"},
			response: &coorddv1.ListTopicsResponse{
				Topics: []*coorddv1.TopicStatus{{Topic: "stock", Messages: 1 << 60, Bytes: 7, Position: "1.BB"}},
			},
			responseJSON: `{"topics":[{"topic":"stock","messages":"1152921504606846976","bytes":"7","position":"1.BB"}]}`,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var got proto.Message
			s := serve(t, recording(&got, tt.response))
			resp, body := s.do(t, s.request(t, tt.method, tt.path, tt.body))
			if resp.StatusCode != http.StatusOK || body != tt.responseJSON+"\n" {
				t.Errorf("got %d\n%q, want 200\n%q", resp.StatusCode, body, tt.responseJSON+"\n")
			}
			if !proto.Equal(got, tt.want) {
				t.Errorf("the cluster got\n%v, want\n%v", got, tt.want)
			}
			kind := "application/json"
			if strings.HasPrefix(tt.responseJSON, `{"result"`) {
				kind = "application/x-ndjson"
			}
			for name, want := range map[string]string{
				"Content-Type": kind, "Cache-Control": "no-store", "X-Content-Type-Options": "nosniff",
			} {
				if got := resp.Header.Values(name); !slices.Equal(got, []string{want}) {
					t.Errorf("%s: got %q, want %q", name, got, want)
				}
			}
			for name := range resp.Header {
				if strings.HasPrefix(name, "Grpc-") || strings.HasPrefix(name, "Access-Control-") ||
					name == "Content-Encoding" {
					t.Errorf("the response has the header %s: %q", name, resp.Header[name])
				}
			}
		})
	}
}

func TestRequestHeadersAreIgnored(t *testing.T) {
	var got proto.Message
	s := serve(t, recording(&got))
	r := s.request(t, "POST", "/v1/acquire", `{"name":"a"}`)
	for name, value := range map[string]string{
		"Grpc-Timeout": "nonsense", "Grpc-Metadata-X": "y", "X-HTTP-Method-Override": "GET", "TE": "trailers",
		"Accept-Encoding": "gzip",
		"Accept":          "text/html", "Authorization": "Bearer \x80", "X-Forwarded-Host": "example.com",
		"Content-Type": `application/json; charset=utf-8`,
	} {
		r.Header.Set(name, value)
	}
	resp, body := s.do(t, r)
	if resp.StatusCode != http.StatusOK || !strings.HasPrefix(body, "{") || len(resp.Trailer) != 0 {
		t.Errorf("got %d %q with the trailer %v, want 200 without any", resp.StatusCode, body, resp.Trailer)
	}
	if want := (&coorddv1.AcquireRequest{Name: "a"}); !proto.Equal(got, want) {
		t.Errorf("the cluster got %v, want %v", got, want)
	}
}

func TestCallForAnotherClusterIsRejected(t *testing.T) {
	var got proto.Message
	own := leases.NewID()
	s := serve(t, recording(&got), func(c *gateway.Config) { c.ClusterID = func() leases.ID { return own } })
	for id, want := range map[string]int{
		"": http.StatusBadRequest, own.String(): http.StatusOK, leases.NewID().String(): http.StatusConflict,
		"staging": http.StatusBadRequest,
	} {
		got = nil
		r := s.request(t, "POST", "/v1/acquire", `{"name":"a"}`)
		r.Header.Set("Coordd-Cluster-Id", id)
		resp, body := s.do(t, r)
		if named := resp.Header.Get("Coordd-Cluster-Id"); resp.StatusCode != want || named != own.String() ||
			(got != nil) != (want == http.StatusOK) {
			t.Errorf("%q: got %d %s from cluster %q after the call %v, want %d",
				id, resp.StatusCode, body, named, got, want)
		}
	}
}

// A client must move on from such a member as from any other that cannot serve.
func TestMemberWithoutAClusterIsUnavailable(t *testing.T) {
	s := serve(t, recording(new(proto.Message)))
	r := s.request(t, "POST", "/v1/renew", `{"name":"a"}`)
	r.Header.Set("Coordd-Cluster-Id", leases.NewID().String())
	if resp, body := s.do(t, r); resp.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("got %d %s, want 503", resp.StatusCode, body)
	}
}

func TestPreferHeaderSetsTheTimeoutOfARenewal(t *testing.T) {
	timeouts := make(chan time.Duration, 1)
	s := serve(t, &cluster{renew: func(ctx context.Context, _ *coorddv1.RenewRequest) (*coorddv1.RenewResponse, error) {
		var timeout time.Duration
		if deadline, ok := ctx.Deadline(); ok {
			timeout = time.Until(deadline).Round(time.Minute)
		}
		timeouts <- timeout
		return &coorddv1.RenewResponse{}, nil
	}})
	for prefer, want := range map[string]time.Duration{
		"wait=120": 2 * time.Minute, "wait=0": 0, "wait=99999999999": 0, "respond-async": 0,
	} {
		r := s.request(t, "POST", "/v1/renew", `{"name":"a"}`)
		r.Header.Set("Prefer", prefer)
		if resp, body := s.do(t, r); resp.StatusCode != http.StatusOK {
			t.Fatalf("%q: got %d %s", prefer, resp.StatusCode, body)
		}
		if got := <-timeouts; got != want {
			t.Errorf("%q: got a timeout of %v, want %v", prefer, got, want)
		}
	}
}

// schema is part of an OpenAPI schema.
type schema struct {
	Properties map[string]*schema
	Enum       []any
}

func TestOpenAPIDescribesErrors(t *testing.T) {
	var doc struct {
		Components struct{ Schemas map[string]schema }
	}
	if err := json.Unmarshal(gateway.OpenAPI, &doc); err != nil {
		t.Fatal(err)
	}
	fields := doc.Components.Schemas["Error"].Properties["error"].Properties

	var got struct{ Error map[string]any }
	_, body := serve(t, &cluster{}).get(t, "/v1/unknown")
	if err := json.Unmarshal([]byte(body), &got); err != nil {
		t.Fatal(err)
	}
	for name := range got.Error {
		if fields[name] == nil {
			t.Errorf("the schema lacks the field %q", name)
		}
	}
	if !slices.Contains(fields["code"].Enum, got.Error["code"]) {
		t.Errorf("got %s, want a code in %v", body, fields["code"].Enum)
	}
}

func TestOpenAPIListsEveryCall(t *testing.T) {
	s := serve(t, &cluster{})
	code, body := s.get(t, "/v1/openapi.json")
	if code != http.StatusOK || strings.TrimSpace(body) != strings.TrimSpace(string(gateway.OpenAPI)) {
		t.Errorf("got %d and %d bytes, want the file", code, len(body))
	}
	var doc struct {
		OpenAPI    string
		Paths      map[string]map[string]any
		Components struct{ Schemas map[string]schema }
	}
	if err := json.Unmarshal([]byte(body), &doc); err != nil {
		t.Fatal(err)
	}
	calls := map[string]string{
		"/v1/acquire": "post", "/v1/withdraw": "post", "/v1/renew": "post", "/v1/reclaim": "post",
		"/v1/release": "post", "/v1/transfer": "post",
		"/v1/lease": "get", "/v1/leases": "get", "/v1/queue": "get", "/v1/check": "get", "/v1/watch": "get",
		"/v1/status":         "get",
		"/v1/checkpoint/put": "post", "/v1/checkpoint": "get", "/v1/checkpoints": "get",
		"/v1/checkpoints/watch": "get", "/v1/checkpoint/resolve": "post",
		"/v1/publish": "post", "/v1/subscribe": "get", "/v1/topics": "get",
		"/v1/run/start": "post", "/v1/run/finish": "post", "/v1/runs": "get", "/v1/run/clear": "post",
		"/v1/job/schedule": "post", "/v1/jobs": "get", "/v1/job/remove": "post", "/v1/job/resume": "post",
		"/v1/job": "get", "/v1/job/pause": "post", "/v1/job/trigger": "post", "/v1/job/cancel": "post",
	}
	if len(doc.Paths) != len(calls) || !strings.HasPrefix(doc.OpenAPI, "3.") {
		t.Errorf("got the paths %v of OpenAPI %s, want %v", slices.Sorted(maps.Keys(doc.Paths)), doc.OpenAPI, calls)
	}
	for path, method := range calls {
		if doc.Paths[path][method] == nil || len(doc.Paths[path]) != 1 {
			t.Errorf("%s: got %v, want %s alone", path, slices.Collect(maps.Keys(doc.Paths[path])), method)
		}
	}
	if doc.Components.Schemas["AcquireResponse"].Properties["acquired_at_unix_ms"] == nil {
		t.Errorf("got the fields %v, want snake_case names", doc.Components.Schemas["AcquireResponse"])
	}
}
