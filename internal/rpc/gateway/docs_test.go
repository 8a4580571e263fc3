package gateway_test

import (
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/gatewaytest"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestGuideExamplesMatchTheGateway(t *testing.T) {
	t.Parallel()
	s := serveBackend(t, newMemBackend())
	gatewaytest.CheckDocs(t, "../../../docs/guides/http.md", s.url)
}

// The guide cannot cause a takeover, so the grace period examples are checked separately.
func TestGracePeriodExamplesMatchTheGateway(t *testing.T) {
	content, err := os.ReadFile("../../../docs/reference/http.md")
	if err != nil {
		t.Fatal(err)
	}
	block := func(like string) string {
		t.Helper()
		found := regexp.MustCompile("(?m)^```json\n("+like+".*)\n```$").FindAllSubmatch(content, -1)
		if len(found) != 1 {
			t.Fatalf("found %d blocks matching %s, want one", len(found), like)
		}
		return string(found[0][1])
	}
	const id, token = "0d6e1a7bf3c94f52a8c0de5b7a91c3e4", 1<<32 + 1
	var got proto.Message
	if status, reply := serve(t, recording(&got)).post(t,
		"/v1/reclaim", block(`{"name".*"epoch"`)); status != http.StatusOK {
		t.Errorf("the reclaim: got %d %s, want 200", status, reply)
	}
	want := &coorddv1.ReclaimRequest{
		Name: "nightly", Session: id, Token: token, Proof: "5a1e8c3f7b2d4690c4e7f1a09d3b6e28", Epoch: 2, TtlMs: 20000,
		Owner: &coorddv1.Owner{Label: "docs", Host: "host7"}, AcquiredAtUnixMs: 1767225600000,
	}
	if !proto.Equal(got, want) {
		t.Errorf("the cluster got\n%v, want\n%v", got, want)
	}
	grace := &leases.GraceError{Epoch: 2, Remaining: leases.AddDrift(leases.DefaultTTL)}
	status, reply := serve(t, failing(func() error { return wire.ToGRPC(grace) })).post(t, "/v1/renew", "{}")
	if wantText := block(`{"error":{"code":"GRACE"`); status != http.StatusServiceUnavailable ||
		strings.TrimSpace(reply) != wantText {
		t.Errorf("renewal in a grace period: got %d\n%s, but the docs show\n%s", status, reply, wantText)
	}
}
