package node

import (
	"net/http"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"

	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/server"
)

// metricsHandler serves the metrics of g, without those of the jobs that the caller may not read.
func metricsHandler(g prometheus.Gatherer) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		caller := server.CallerOf(r.Context())
		hidden := func(m *dto.Metric) bool {
			return slices.ContainsFunc(m.Label, func(l *dto.LabelPair) bool {
				return l.GetName() == "lease" && !caller.May(auth.Read, l.GetValue())
			})
		}
		promhttp.HandlerFor(prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) {
			families, err := g.Gather()
			return slices.DeleteFunc(families, func(f *dto.MetricFamily) bool {
				f.Metric = slices.DeleteFunc(f.Metric, hidden)
				return len(f.Metric) == 0
			}), err
		}), promhttp.HandlerOpts{}).ServeHTTP(w, r)
	})
}
