package azuritelocal

import (
	"net/http"
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(Main(m)) }

func TestEndpointResponds(t *testing.T) {
	client := http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Get(Endpoint(t) + "/container/blob")
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if id := resp.Header.Get("X-Ms-Request-Id"); resp.StatusCode/100 != 4 || id == "" {
		t.Errorf("got %s, request ID %q, want a 4xx status and an ID", resp.Status, id)
	}
}
