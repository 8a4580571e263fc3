package dynamolocal

import (
	"net/http"
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(Main(m)) }

func TestEndpointResponds(t *testing.T) {
	client := http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Get(Endpoint(t))
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if id := resp.Header.Get("X-Amzn-Requestid"); resp.StatusCode != http.StatusBadRequest || id == "" {
		t.Errorf("got %s, request ID %q, want 400 and an id", resp.Status, id)
	}
}
