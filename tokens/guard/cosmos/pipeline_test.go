package cosmos

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens/guard/items"
)

// service is a fake Cosmos DB and credential provider. Its container is partitioned by /id, and
// every document already exists.
type service struct {
	*httptest.Server
	container func()     // called before the container's properties are returned
	document  func() int // returns the status of a document request
	tokens    atomic.Int64
}

func newService(t *testing.T) *service {
	s := &service{container: func() {}, document: func() int { return http.StatusConflict }}
	s.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch path := strings.Trim(r.URL.Path, "/"); {
		case path == "token":
			s.tokens.Add(1)
		case r.Header.Get("Authorization") == "":
			w.WriteHeader(http.StatusUnauthorized)
		case path == "":
			fmt.Fprint(w, `{"id": "account", "userConsistencyPolicy": {"defaultConsistencyLevel": "Session"}}`)
		case r.Method == http.MethodGet:
			s.container()
			fmt.Fprint(w, `{"id": "by-id", "partitionKey": {"paths": ["/id"], "kind": "Hash"}}`)
		default:
			w.WriteHeader(s.document())
		}
	}))
	t.Cleanup(s.Close)
	return s
}

// GetToken implements azcore.TokenCredential. It sends a request with ctx on every call.
func (s *service) GetToken(ctx context.Context, _ policy.TokenRequestOptions) (azcore.AccessToken, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+"/token", nil)
	if err != nil {
		return azcore.AccessToken{}, err
	}
	response, err := s.Client().Do(r)
	if err != nil {
		return azcore.AccessToken{}, err
	}
	return azcore.AccessToken{Token: "token", ExpiresOn: time.Now()}, response.Body.Close()
}

func (s *service) guard(t *testing.T) *Guard {
	t.Helper()
	client, err := azcosmos.NewClient(s.URL, s, &azcosmos.ClientOptions{ClientOptions: azcore.ClientOptions{
		Transport: s.Client(), Retry: policy.RetryOptions{MaxRetries: someRetries, RetryDelay: time.Millisecond},
	}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	container, err := client.NewContainer(database, byID)
	if err != nil {
		t.Fatal(err)
	}
	return New(container, "nightly", PerDocument())
}

// createAgain creates a document that already exists.
func createAgain(t *testing.T, g *Guard) error {
	_, err := g.store.Swap(t.Context(), items.Swap{
		Key: "k", Next: items.Item{Meta: items.Meta{Scope: "nightly", Token: 7, WriteID: "w"}, Exists: true},
	})
	return err
}

func TestCredentialRequestsDoNotCountAsRetries(t *testing.T) {
	for busy := range int64(2) {
		s := newService(t)
		var sent atomic.Int64
		s.document = func() int {
			if sent.Add(1) <= busy {
				return http.StatusTooManyRequests // the SDK retries this
			}
			return http.StatusConflict
		}
		err := createAgain(t, s.guard(t))
		if _, changed := errors.AsType[*items.ConflictError](err); !changed ||
			errors.Is(err, items.ErrRetried) != (busy > 0) {
			t.Errorf("throttled %d times: got %v, want a ConflictError with retried = %v", busy, err, busy > 0)
		}
		if n := s.tokens.Load(); n < 3 || sent.Load() != busy+1 {
			t.Errorf("got %d credential requests and %d document requests, want credentials fetched for each request",
				n, sent.Load())
		}
	}
}

func TestSlowContainerReadBlocksNoOtherCall(t *testing.T) {
	s := newService(t)
	requested, response := make(chan struct{}), make(chan struct{})
	var n atomic.Int64
	s.container = func() {
		if n.Add(1) == 1 {
			close(requested)
			<-response
		}
	}
	g := s.guard(t)
	slow, other := make(chan error, 1), make(chan error, 1)
	go func() { slow <- createAgain(t, g) }()
	<-requested
	go func() { other <- createAgain(t, g) }()
	select {
	case <-other:
	case <-time.After(10 * time.Second):
		t.Error("a call waited for another call's container read")
	}
	close(response)
	<-slow
	if err := createAgain(t, g); err == nil || n.Load() > 2 {
		t.Errorf("got %v after %d container reads, want at most 2 reads", err, n.Load())
	}
}
