package memberconfig

import (
	"net"

	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/node"
)

// httpFlag is the HTTP listen address, "off", or empty for the default.
type httpFlag string

const httpOff = "off"

func (h *httpFlag) String() string { return string(*h) }

func (h *httpFlag) Type() string { return "host:port|off" }

func (h *httpFlag) Set(s string) error {
	if s != httpOff {
		if _, _, err := flagset.SplitAddress(s); err != nil {
			return err
		}
	}
	*h = httpFlag(s)
	return nil
}

// IsLoopback reports whether host is localhost or a loopback address.
func IsLoopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || ip.IsLoopback()
}

// WarnInsecure logs each listener that others can reach without credentials.
func WarnInsecure(config node.Config, style flagset.Style) {
	if config.TLS == nil && config.Insecure {
		config.Log.Warn("INSECURE: TLS is off, so anyone who can connect can take any lease; "+
			style.Text("set --cert, --key and --ca"),
			"listen", config.Listen)
	}
	if host, _, err := flagset.SplitAddress(config.HTTP); err == nil && config.TLS == nil && !IsLoopback(host) {
		config.Log.Warn(
			"INSECURE: HTTP is exposed without authentication, so anyone who can connect can take any lease",
			"http", config.HTTP,
		)
	}
	if host, _, err := flagset.SplitAddress(
		config.Gossip,
	); err == nil && !IsLoopback(host) &&
		config.GossipKeyring == "" {
		config.Log.Warn("INSECURE: gossip is unencrypted, so anyone who can connect can impersonate a member; "+
			style.Text("set --gossip-keyring"), "gossip", config.Gossip)
	}
}
