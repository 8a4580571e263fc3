package gateway_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestValidationErrorsNameTheJSONField(t *testing.T) {
	b := newMemBackend()
	s := serveBackend(t, b)
	tooLong := strings.Repeat("n", leases.MaxName+1)
	for _, tt := range []struct{ path, body, field string }{
		{"/v1/acquire", `{}`, "name"},
		{"/v1/acquire", `{"name":""}`, "name"},
		{"/v1/acquire", `{"name":null}`, "name"},
		{"/v1/acquire", `{"name":"@a"}`, "name"},
		{"/v1/acquire", `{"name":"a\nb"}`, "name"},
		{"/v1/acquire", `{"name":"a\u0000"}`, "name"},
		{"/v1/acquire", `{"name":"` + tooLong + `"}`, "name"},
		{"/v1/acquire", `{"name":"a","ttl_ms":1}`, "ttl_ms"},
		{"/v1/acquire", `{"name":"a","ttl_ms":999}`, "ttl_ms"},
		{"/v1/acquire", `{"name":"a","ttl_ms":300001}`, "ttl_ms"},
		{"/v1/acquire", `{"name":"a","ttl_ms":1000,"session":"x"}`, "session"},
		{"/v1/acquire", `{"name":"a","ttl_ms":1000,"attempt":"` + strings.Repeat("0", 32) + `"}`, "attempt"},
		{"/v1/acquire", `{"name":"a","ttl_ms":1000,"attempt":"` + session + `"}`, "session"},
		{
			"/v1/acquire", `{"name":"a","ttl_ms":1000,"owner":{"label":"` + strings.Repeat("l", leases.MaxLabel+1) +
				`"}}`, "owner.label",
		},
		{"/v1/acquire", `{"name":"a","ttl_ms":1000,"attributes":"` + strings.Repeat("AAAA", 171) + `"}`, "attributes"},
		{"/v1/renew", `{"name":"a","session":"` + session + `"}`, "token"},
		{"/v1/renew", `{"name":"a","session":"` + session + `","token":"9007199254740992"}`, "token"},
		{"/v1/renew", `{"name":"a","token":"1"}`, "session"},
		{"/v1/reclaim", `{"name":"a","session":"` + session + `","token":"1","ttl_ms":1000}`, "epoch"},
		{"/v1/reclaim", `{"name":"a","session":"` + session + `","token":"1","epoch":2}`, "ttl_ms"},
		{
			"/v1/reclaim", `{"name":"a","session":"` + session +
				`","token":"1","epoch":2,"ttl_ms":1000,"acquired_at_unix_ms":"-1"}`, "acquired_at_unix_ms",
		},
		{"/v1/reclaim", `{"name":"a","session":"` + session + `","epoch":2,"ttl_ms":1000}`, "token"},
		{"/v1/release", `{"session":"` + session + `","token":"1"}`, "name"},
		{"/v1/transfer", `{"name":"a","session":"` + session + `","token":"1"}`, "to"},
		{"/v1/withdraw", `{"name":"a","session":"` + session + `"}`, "attempt"},
		{"/v1/lease", ``, "name"},
		{"/v1/lease?name=%40a%2F", ``, "name"},
		{"/v1/lease?name=" + tooLong, ``, "name"},
		{"/v1/leases?limit=1001", ``, "limit"},
		{"/v1/leases?prefix=" + tooLong, ``, "prefix"},
		{"/v1/queue", ``, "name"},
		{"/v1/check?token=1", ``, "name"},
		{"/v1/check?name=%40a%2F&token=1", ``, "name"},
		{"/v1/check?name=a", ``, "token"},
		{"/v1/check?name=a&token=9007199254740992", ``, "token"},
		{"/v1/watch?revision=1", ``, "epoch"},
		{"/v1/status?name=%0A", ``, "name"},
		{"/v1/checkpoint/put", `{}`, "name"},
		{"/v1/checkpoint/put", `{"lease":"a"}`, "key"},
		{"/v1/checkpoint/put", `{"lease":"a","key":"b c"}`, "key"},
		{"/v1/checkpoint/put", `{"lease":"a","key":"b"}`, "writer"},
		{"/v1/checkpoint/put", `{"lease":"a","key":"b","writer":"` + session + `"}`, "token"},
		{"/v1/checkpoint/put", `{"lease":"a","key":"b","writer":"` + session + `","token":"1"}`, "n"},
		{
			"/v1/checkpoint/put", `{"lease":"a","key":"b","writer":"` + session + `","token":"1","n":1,"context":"x"}`,
			"context",
		},
		{
			"/v1/checkpoint/put", `{"lease":"a","key":"b","writer":"` + session +
				`","token":"1","n":1,"data":"eA==","delete":true}`, "data",
		},
		{"/v1/checkpoint/resolve", `{"lease":"a","key":"b"}`, "drop"},
		{"/v1/checkpoint/resolve", `{"lease":"a","key":"b","drop":["x"]}`, "drop"},
		{"/v1/checkpoint?lease=a", ``, "key"},
		{"/v1/checkpoint?lease=a&key=b&seen=x", ``, "seen"},
		{"/v1/checkpoints?limit=1001", ``, "limit"},
		{"/v1/checkpoints/watch?prefix=" + tooLong, ``, "prefix"},
		{"/v1/publish", `{}`, "topic"},
		{"/v1/publish", `{"topic":"coordd/journal"}`, "topic"},
		{"/v1/publish", `{"topic":"a","publisher":"x"}`, "publisher"},
		{"/v1/publish", `{"topic":"a","count":1}`, "publisher"},
		{"/v1/publish", `{"topic":"a","after":"x"}`, "after"},
		{"/v1/subscribe", ``, "topic"},
		{"/v1/subscribe?topic=a&from=x", ``, "from"},
		{"/v1/topics?prefix=%20", ``, "prefix"},
	} {
		method := http.MethodGet
		if tt.body != "" {
			method = http.MethodPost
		}
		resp, body := s.do(t, s.request(t, method, tt.path, tt.body))
		f := parseError(t, body)
		if resp.StatusCode != http.StatusBadRequest || f.Code != "INVALID" || f.Details["field"] != tt.field ||
			f.Details["expected"] == "" {
			t.Errorf("%s %.100s: got %d %+v, want 400 INVALID for %s", tt.path, tt.body, resp.StatusCode, f, tt.field)
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if n := b.table.Revision(); n != 1 { // the bootstrap op
		t.Errorf("got %d ops, want none", n-1)
	}
}

func TestSpecialCharactersInNamesRoundTrip(t *testing.T) {
	s := serveBackend(t, newMemBackend())
	for i, name := range []string{
		"a", "a/b", "/", "//a//", "..", "a:b", "a b", "100%", "%2F", "a&b=c", "a+b", "a?b#c", `"\`, "<a>", "dü", "日本",
		"🔒", "a;b", "{a}", strings.Repeat("ü", 256),
	} {
		quoted, err := json.Marshal(name)
		if err != nil {
			t.Fatal(err)
		}
		code, body := s.post(t, "/v1/acquire", fmt.Sprintf(`{"name":%s,"ttl_ms":1000}`, quoted))
		var got struct{ Name, Token string }
		if err := json.Unmarshal([]byte(body), &got); err != nil || code != http.StatusOK || got.Name != name ||
			got.Token != tokens.New(1, uint32(i+1)).String() {
			t.Errorf("acquire %q: got %d %s", name, code, body)
		}
		r := s.request(t, "GET", "/v1/lease", "")
		q := r.URL.Query()
		q.Set("name", name)
		r.URL.RawQuery = q.Encode()
		_, body = s.do(t, r)
		var state struct{ Lease struct{ Name, Token string } }
		if err := json.Unmarshal([]byte(body), &state); err != nil || state.Lease.Name != name ||
			state.Lease.Token != got.Token {
			t.Errorf("get %q: got %s", name, body)
		}
	}
}

func TestDisconnectRemovesWaiter(t *testing.T) {
	b := newMemBackend()
	s := serveBackend(t, b)
	_, held := b.holder(t)
	for range 5 {
		conn := s.raw(t, "POST", "/v1/acquire", `{"name":"nightly","ttl_ms":1000,"wait_ms":4294967295}`)
		b.await(t, "one waiter is queued", func() bool { return len(b.waiting) == 1 })
		conn.Close()
		b.await(t, "the queue is empty", func() bool { return len(b.waiting) == 0 })
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if l, ok := b.table.Get("nightly"); !ok || l.Token != held.Token || b.table.Counter() != 1 {
		t.Errorf("got %v and %d grants, want the same holder", l, b.table.Counter())
	}
}
