package servecmd

import (
	"net"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/node"
)

// httpFlag is the HTTP listen address, "off", or empty for the default.
type httpFlag string

const httpOff = "off"

func (h *httpFlag) String() string { return string(*h) }

func (h *httpFlag) Type() string { return "host:port|off" }

func (h *httpFlag) Set(s string) error {
	if s != httpOff {
		if _, _, err := cli.SplitAddress(s); err != nil {
			return err
		}
	}
	*h = httpFlag(s)
	return nil
}

// address returns the HTTP address of a member that listens on listen, or "" if HTTP is off.
func (h httpFlag) address(listen string, tls bool) string {
	switch h {
	case httpOff:
		return ""
	case "":
		return defaultHTTPAddr(listen, tls)
	}
	return string(h)
}

// defaultHTTPAddr returns listen with the next port, or "" if none exists. Plaintext stays on loopback.
func defaultHTTPAddr(listen string, tls bool) string {
	host, port, err := cli.SplitAddress(listen)
	if err != nil || port == 0 || port == 1<<16-1 {
		return ""
	}
	if !tls && !isLoopback(host) {
		host = "127.0.0.1"
	}
	return net.JoinHostPort(host, strconv.FormatUint(port+1, 10))
}

func isLoopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || ip.IsLoopback()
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
