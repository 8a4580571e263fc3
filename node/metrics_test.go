package node

import (
	"log/slog"
	"maps"
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/leases/clock"
)

func TestStoreMetrics(t *testing.T) {
	stores := []arbiter.Health{{Store: "a", Reachable: true}, {Store: "b"}, {Store: "b"}, {Store: "old", Unused: true}}
	registry := prometheus.NewRegistry()
	registry.MustRegister(newMetrics(clock.System(), slog.Default(), func() Status {
		return Status{Authority: &AuthorityStatus{Arbiter: arbiter.Health{Stores: stores}}}
	}))
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]float64{}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if f.GetName() == "coordd_arbiter_store_reachable" {
				got[m.GetLabel()[0].GetValue()] = m.GetGauge().GetValue()
			}
		}
	}
	if want := map[string]float64{"a": 1, "b": 0, "b (2)": 0}; !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestMetricsAreDocumented(t *testing.T) {
	m := newMetrics(clock.System(), slog.Default(), func() Status { return Status{} })
	descs := make(chan *prometheus.Desc, 200)
	m.Describe(descs)
	new(runstore.Collector).Describe(descs)
	close(descs)
	name := regexp.MustCompile(`coordd_[a-z_]+`)
	var registered []string
	for d := range descs {
		registered = append(registered, name.FindString(d.String()))
	}
	text, err := os.ReadFile("../docs/reference/metrics.md")
	if err != nil {
		t.Fatal(err)
	}
	documented := name.FindAllString(string(text), -1)
	for _, metric := range registered {
		if !slices.Contains(documented, metric) {
			t.Errorf("docs/reference/metrics.md does not name %s", metric)
		}
	}
	for _, metric := range documented {
		if !slices.Contains(registered, metric) {
			t.Errorf("docs/reference/metrics.md names unknown metric %s", metric)
		}
	}
	if len(registered) < 15 {
		t.Errorf("got %d metrics, want all", len(registered))
	}
}
