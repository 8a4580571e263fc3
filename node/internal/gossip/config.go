package gossip

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/leases"
)

// Length limits in bytes. The metadata must fit in memberlist's 512 bytes and in one packet.
const (
	maxName     = 63
	maxSite     = 63
	maxAddress  = 255
	maxServerID = 127
)

// Config configures a Gossip. Cluster, Name, Address and Bind are required.
type Config struct {
	Cluster leases.ID // labels every packet
	// Name identifies the member: 1 to 63 bytes of printable UTF-8 without spaces or slashes.
	Name string
	Site string // optional, at most 63 bytes
	// Address is the host:port of the member's main port, at most 255 bytes. It is only announced.
	Address  string
	ServerID string // optional, at most 127 bytes; see SetServerID

	// Bind is the IP:port to listen on, for UDP and TCP. Port 0 selects a free port.
	Bind string
	// Advertise is the host:port at which others reach Bind. Start resolves it once. It defaults to
	// Bind, unless that is the unspecified address. Port 0 means Bind's port.
	Advertise string
	// Seeds optionally returns the gossip addresses of members, possibly including this one. Only
	// the first 64 are used. It is called serially before each rejoin attempt and must not block.
	Seeds func() []string

	// Keyring encrypts and authenticates all traffic. Its keys may change at any time. It is
	// required unless both Bind and Advertise are loopback addresses.
	Keyring *Keyring
	// Insecure permits other addresses without a Keyring. Anyone who reaches the port can then
	// impersonate or hide a member, or crash this process.
	Insecure bool

	// WAN selects timing for multiple sites: a failure is detected in about 40s instead of 5s, and
	// packets shrink from 1400 to 1200 bytes. All members must use the same setting.
	WAN bool

	Log *slog.Logger // nil: silent; called under memberlist's lock, so it must not block
}

// validate returns all problems as joined *leases.InvalidError values.
func (c *Config) validate() error {
	var problems []error
	reject := func(field, value, want string) {
		problems = append(problems, &leases.InvalidError{Field: field, Value: truncate(value), Want: want})
	}
	if c.Cluster.IsZero() {
		reject("cluster", "", "a cluster ID")
	}
	if !validName(c.Name) {
		reject(
			"Config.Name",
			c.Name,
			fmt.Sprintf("1 to %d bytes of printable UTF-8 without spaces or slashes", maxName),
		)
	}
	if !printable(c.Site, maxSite) {
		reject("Config.Site", c.Site, fmt.Sprintf("at most %d bytes of printable UTF-8", maxSite))
	}
	if !validAddress(c.Address) {
		reject("Config.Advertise", c.Address, fmt.Sprintf("host:port of at most %d bytes", maxAddress))
	}
	if !printable(c.ServerID, maxServerID) {
		reject("server ID", c.ServerID, fmt.Sprintf("at most %d bytes of printable UTF-8", maxServerID))
	}

	c.validateNetwork(reject)
	return errors.Join(problems...)
}

func (c *Config) validateNetwork(reject func(field, value, want string)) {
	bind, err := netip.ParseAddrPort(c.Bind)
	if err != nil || bind.Addr().Zone() != "" {
		reject("Config.Gossip", c.Bind, "an IP address without a zone, and a port")
		return
	}

	local := bind.Addr().Unmap().IsLoopback()
	if c.Advertise == "" && hostaddr.Wildcard(bind.Addr().String()) {
		reject("Config.GossipAdvertise",
			"", "a host:port that other members can reach, because this member listens on every address")
	}
	if c.Advertise != "" {
		host, port, err := net.SplitHostPort(c.Advertise)
		if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil || hostaddr.Wildcard(host) {
			reject("Config.GossipAdvertise", c.Advertise, "a host:port that other members can reach, not a wildcard")
		}
		ip, err := netip.ParseAddr(host)
		local = local && err == nil && ip.IsLoopback()
	}
	if c.Keyring == nil && !c.Insecure && !local {
		reject("Config.Gossip", c.Bind,
			"a loopback address, Config.GossipKeyring, or Config.Insecure (which lets anyone impersonate a member)")
	}
}

func (c *Config) defaults() {
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
	if c.Seeds == nil {
		c.Seeds = func() []string { return nil }
	}
}

func validName(s string) bool {
	return s != "" && !strings.ContainsAny(s, " /") && printable(s, maxName)
}

func validAddress(s string) bool {
	_, _, err := net.SplitHostPort(s)
	return err == nil && printable(s, maxAddress)
}

func printable(s string, limit int) bool {
	unprintable := func(r rune) bool { return !unicode.IsPrint(r) }
	return len(s) <= limit && utf8.ValidString(s) && !strings.ContainsFunc(s, unprintable)
}

// truncate limits the size of an invalid value that is stored in an error.
func truncate(s string) string {
	if len(s) > 40 {
		return s[:40] + "…"
	}
	return s
}
