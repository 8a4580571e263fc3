package dynamodb

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"testing"

	"github.com/coordd/coordd/internal/testing/remotetest"
)

func TestRecoversFromRefusals(t *testing.T) {
	for code, status := range map[string]int{
		"ExpiredTokenException": 400, "AccessDeniedException": 400, "ResourceNotFoundException": 400,
		"ServiceUnavailable": 503, "ThrottlingException": 400,
	} {
		t.Run(code, func(t *testing.T) {
			t.Parallel()
			endpoint, end := remotetest.RefusingServer(t, func(w http.ResponseWriter, _ *http.Request) {
				if code == "ThrottlingException" { // it concerns the table, so it must not stick to a connection
					w.Header().Set("Connection", "close")
				}
				w.WriteHeader(status)
				fmt.Fprintf(w, `{"__type":%q}`, code)
			}, func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "{}") })
			s, err := open(t.Context(), Config{Table: "t", Endpoint: endpoint, Region: "r"}, nil, staticCredentials)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			remotetest.Recovers(t, s, end)
		})
	}
}

func TestCreateWaitsUntilTheTableIsKnown(t *testing.T) {
	n := &network{}
	s := openLocal(t, n, "registers-"+rand.Text())
	next := backups(n, nil)
	n.handle(func(l call) (*http.Response, error) {
		switch {
		case l.op == "DescribeTable" && l.n <= 2, l.op == "GetItem" && l.n == 2:
			return l.exception(400, "ResourceNotFoundException")
		case l.op == "UpdateContinuousBackups" && l.n == 1:
			return l.exception(400, "TableNotFoundException")
		}
		return next(l)
	})
	if err := s.Create(t.Context()); err != nil {
		t.Fatal(err)
	}
	if on, err := s.recoveryEnabled(t.Context()); !on {
		t.Errorf("point-in-time recovery is off (error: %v)", err)
	}
}
