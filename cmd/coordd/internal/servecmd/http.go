package servecmd

import (
	"net"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/node"
)

// defaultHTTPAddr returns listen with the next port, or "" if none exists. Plaintext stays on loopback.
func defaultHTTPAddr(listen string, tls bool) string {
	host, port, err := flagset.SplitAddress(listen)
	if err != nil || port == 0 || port == 1<<16-1 {
		return ""
	}
	if !tls && !memberconfig.IsLoopback(host) {
		host = "127.0.0.1"
	}
	return net.JoinHostPort(host, strconv.FormatUint(port+1, 10))
}

// enableMetrics gives a node that serves HTTP a registry with the Go and process collectors.
func enableMetrics(config *node.Config) {
	if config.HTTP == "" && config.MetricsListen == "" {
		return
	}
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	config.Metrics = r
}
