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

// service answers as Cosmos DB does for a container that is partitioned by /id and has all
// documents already. It tells who asks only by a token that it gave out itself.
type service struct {
	*httptest.Server
	container func()     // is called before the container is told
	document  func() int // is the status of the answer to a document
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

// GetToken implements azcore.TokenCredential: by a request under ctx, each time.
func (s *service) GetToken(ctx context.Context, _ policy.TokenRequestOptions) (azcore.AccessToken, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+"/token", nil)
	if err != nil {
		return azcore.AccessToken{}, err
	}
	answer, err := s.Client().Do(r)
	if err != nil {
		return azcore.AccessToken{}, err
	}
	return azcore.AccessToken{Token: "token", ExpiresOn: time.Now()}, answer.Body.Close()
}

func (s *service) guard(t *testing.T) *Guard {
	t.Helper()
	client, err := azcosmos.NewClient(s.URL, s, &azcosmos.ClientOptions{ClientOptions: azcore.ClientOptions{
		Transport: s.Client(), Retry: policy.RetryOptions{MaxRetries: someRepeats, RetryDelay: time.Millisecond},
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

// createAgain writes a document that is there already.
func createAgain(t *testing.T, g *Guard) error {
	_, err := g.store.Swap(t.Context(), items.Swap{Key: "k", Next: items.Item{Meta: items.Meta{Scope: "nightly", Token: 7, WriteID: "w"}, Exists: true}})
	return err
}

// What the SDK sends beside a request, for a token or about the account, is no repeat of it.
func TestRepeats(t *testing.T) {
	for busy := range int64(2) {
		s := newService(t)
		var sent atomic.Int64
		s.document = func() int {
			if sent.Add(1) <= busy {
				return http.StatusTooManyRequests // which the SDK repeats
			}
			return http.StatusConflict
		}
		err := createAgain(t, s.guard(t))
		if _, changed := errors.AsType[*items.ConflictError](err); !changed || errors.Is(err, items.ErrRetried) != (busy > 0) {
			t.Errorf("%d times busy: got %v, want that the document has changed, repeated: %v", busy, err, busy > 0)
		}
		if n := s.tokens.Load(); n < 3 || sent.Load() != busy+1 {
			t.Errorf("%d tokens were fetched and %d documents sent, want each request to have fetched one", n, sent.Load())
		}
	}
}

// A look at the container that takes its time holds up nobody else.
func TestSlowLook(t *testing.T) {
	s := newService(t)
	asked, answer := make(chan struct{}), make(chan struct{})
	var n atomic.Int64
	s.container = func() {
		if n.Add(1) == 1 {
			close(asked)
			<-answer
		}
	}
	g := s.guard(t)
	slow, other := make(chan error, 1), make(chan error, 1)
	go func() { slow <- createAgain(t, g) }()
	<-asked
	go func() { other <- createAgain(t, g) }()
	select {
	case <-other:
	case <-time.After(10 * time.Second):
		t.Error("a call has waited for another one's look at the container")
	}
	close(answer)
	<-slow
	if err := createAgain(t, g); err == nil || n.Load() > 2 {
		t.Errorf("got %v, and the container was looked at %d times, want no look more", err, n.Load())
	}
}
