package node_test

import (
	"crypto/tls"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

func TestOnlyKnownCallersAreExemptFromEviction(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, "\n  - {subjects: [\"k8s:job\", \"cert:standby\"], names: [a], verbs: [read]}")
	n, ctx, want := s.nodes[0], timeout(t), 0
	check := func(what string, added int) {
		t.Helper()
		want += added
		eventually(t, what+" is counted correctly", func() bool { return n.Status().PendingConns == want })
	}
	known := s.token("job", time.Hour)
	for _, c := range []struct {
		name    string
		creds   *transport.TLS
		pending int
	}{
		{"no token", &transport.TLS{Client: known.Client}, 1},
		{"a token without a rule", s.token("stranger", time.Hour), 1},
		{"a certificate without a rule", s.cert("stranger"), 1},
		{"a token with a rule", known, 0},
		{"a member", s.member("n2"), 0},
	} {
		coorddv1.NewCoorddClient(s.grpc(c.creds, n)).Status(ctx, &coorddv1.StatusRequest{})
		check("gRPC with "+c.name, c.pending)

		web := &http.Transport{TLSClientConfig: c.creds.Client}
		defer web.CloseIdleConnections()
		req := must(http.NewRequestWithContext(ctx, "GET", "https://"+n.HTTPAddress()+"/v1/status", nil))
		if c.creds.Token != nil {
			req.Header.Set("Authorization", "Bearer "+must(c.creds.Token()))
		}
		resp := must(web.RoundTrip(req))
		io.Copy(io.Discard, resp.Body) // keeps the connection open
		resp.Body.Close()
		check("HTTP with "+c.name, c.pending)
	}

	standby := s.cert("standby").Client
	standby.NextProtos = []string{"h2"}
	conn := must(tls.Dial("tcp", n.Address(), standby))
	defer conn.Close()
	must(conn.Read(make([]byte, 1))) // the server's settings
	if got := n.Status().PendingConns; got != want {
		t.Errorf("with a certificate but no call: got %d unauthenticated connections, want %d", got, want)
	}
}
