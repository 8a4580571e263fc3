package node_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/node"
)

// get returns the status code and body of a URL.
func get(t *testing.T, url string) (int, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	c := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := c.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(body)
}

// Followers forward requests. Each node has its own metrics and unregisters them on Close.
func TestEveryMemberServesHTTP(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	registries := make([]*prometheus.Registry, len(configs))
	nodes := make([]*node.Node, len(configs))
	for i, c := range configs {
		registries[i] = prometheus.NewRegistry()
		c.HTTP, c.Metrics = "127.0.0.1:0", registries[i]
		nodes[i] = start(t, c)
	}
	waitAllVoters(t, nodes...)
	c := dial(t, addressesOf(nodes)...)
	acquire(t, c, "job")
	for _, n := range nodes {
		url := "http://" + n.HTTPAddress()
		eventually(t, n.Status().Node+" is ready", func() bool {
			code, _ := get(t, url+"/readyz")
			return code == http.StatusOK
		})
		for path, want := range map[string]string{
			"/healthz/renew": `{"renew":true}`, "/healthz/grant": `{"grant":true}`, "/metrics": "\ncoordd_can_grant 1",
		} {
			eventually(t, path+" has "+want, func() bool {
				_, body := get(t, url+path)
				return strings.Contains(body, want)
			})
		}
		eventually(t, "the member reports the lease", func() bool {
			code, body := get(t, url+"/v1/lease?name=job")
			return code == http.StatusOK && strings.Contains(body, "END_REASON_RELEASED")
		})
		eventually(t, n.Status().Node+" has applied all", func() bool { return n.Status().Revision >= 3 })
		code, body := get(t, url+"/metrics")
		granted := "coordd_grants_total 0"
		if n.Status().Serving {
			granted = "coordd_grants_total 1"
		}
		for _, want := range []string{
			granted, "coordd_voters 3", "coordd_apply_duration_seconds_count", "coordd_leases 0",
		} {
			if code != http.StatusOK || !strings.Contains(body, want) {
				t.Errorf("%s: the metrics have no %q:\n%d %s", n.Status().Node, want, code, body)
			}
		}
	}
	for i, n := range nodes {
		stop(t, n)
		if families, err := registries[i].Gather(); err != nil || len(families) > 0 {
			t.Errorf("after Close the registry has %d metrics, %v, want none", len(families), err)
		}
	}
}

func TestHTTPRequiresLoopback(t *testing.T) {
	t.Parallel()
	c := threeConfigs(t)[0]
	c.HTTP = "0.0.0.0:0"
	if _, err := node.New(c); err == nil || !strings.Contains(err.Error(), "Config.HTTP") ||
		!strings.Contains(err.Error(), "loopback") {
		t.Errorf("got %v, want an error about loopback", err)
	}
	c.HTTP = "nonsense"
	if _, err := node.New(c); err == nil || !strings.Contains(err.Error(), "host:port") {
		t.Errorf("got %v, want an error about host:port", err)
	}
}
