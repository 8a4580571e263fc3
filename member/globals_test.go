package member_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"

	"google.golang.org/grpc/encoding"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/member"
)

var errGlobal = errors.New("only the application may use this")

// applicationCodec stands for a codec that accepts only messages from the application's own generator.
type applicationCodec struct{}

func (applicationCodec) Name() string                { return "proto" }
func (applicationCodec) Marshal(any) ([]byte, error) { return nil, errGlobal }
func (applicationCodec) Unmarshal([]byte, any) error { return errGlobal }

type applicationTransport struct{}

func (applicationTransport) RoundTrip(*http.Request) (*http.Response, error) { return nil, errGlobal }

func TestStoresIgnoreTheDefaultTransport(t *testing.T) {
	original := http.DefaultTransport
	t.Cleanup(func() { http.DefaultTransport = original })
	http.DefaultTransport = applicationTransport{}

	newStore(t) // writes to DynamoDB

	for _, url := range []string{"azblob://account/coordd", "postgres://app@127.0.0.1/app"} {
		replica, err := storeurl.Open(t.Context(), url, nil)
		must(t, err)
		storeurl.Close(replica.Store)
	}
}

func TestConnectionsIgnoreTheRegisteredCodec(t *testing.T) {
	original := encoding.GetCodecV2("proto")
	t.Cleanup(func() { encoding.RegisterCodecV2(original) })
	encoding.RegisterCodec(applicationCodec{})

	ctx := testContext(t)
	m := newStore(t).open(t, "", member.WithSetting("name", "n1"))

	response := httptest.NewRecorder()
	m.Handler().ServeHTTP(response, httptest.NewRequestWithContext(ctx, "GET", "/v1/status", nil))
	if response.Code != http.StatusOK {
		t.Fatalf("status: got %d %s", response.Code, response.Body)
	}

	remote, err := client.Dial([]string{m.Node().Address()})
	must(t, err)
	defer remote.Close(ctx)

	_, err = remote.Acquire(ctx, "job")
	must(t, err)
}
