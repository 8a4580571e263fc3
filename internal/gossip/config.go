package gossip

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
	"unicode"
	"unicode/utf8"

	"github.com/coordd/coordd/leases"
)

// The bounds of what a member says about itself, in bytes. All of it together
// has to fit into memberlist's 512, and with its envelope into one packet.
const (
	maxName     = 63
	maxSite     = 63
	maxAddress  = 255
	maxServerID = 127
)

// Config is what a Gossip needs. Cluster, Name, Address, Actor and Bind are required.
type Config struct {
	Cluster leases.ID // its text form labels every packet
	// Name tells the member from the others: 1 to 63 bytes of printable UTF-8
	// without spaces and slashes.
	Name string
	Site string // where it runs: at most 63 bytes, may be empty
	// Address is the host:port under which the others reach the member's main
	// port; at most 255 bytes. It is passed on, not used.
	Address  string
	ServerID string   // at most 127 bytes, may be empty; SetServerID changes it
	Actor    [16]byte // drawn anew at each start of the process

	// Bind is the IP address and port to listen on, UDP and TCP. Port 0: any.
	Bind string
	// Advertise is the host:port under which the others reach Bind's port; a host
	// name is resolved once, by Start. Empty: Bind itself, which then must not
	// be the unspecified address. Port 0: Bind's.
	Advertise string
	// Seeds returns gossip addresses, host:port, of other members. It is asked anew
	// at each attempt to find missing members, by one goroutine at a time, must
	// not block, and may name this member, too. Of more than 64, the first 64 count. Nil: none.
	Seeds func() []string

	// Keyring encrypts and authenticates everything. The caller may change its keys while
	// the Gossip runs. Required if Bind or Advertise is not a loopback address.
	Keyring *Keyring
	// Insecure allows to go without a Keyring beyond loopback. Anybody who reaches
	// the port can then pretend to be a member, hide one, and stop this process.
	Insecure bool

	// WAN takes the longer times for members in more than one site: a dead
	// member is noticed in some 40 s instead of 5, in packets of 1200
	// instead of 1400 bytes for the sake of tunnels. The same for all members.
	WAN bool

	Log *slog.Logger // nil: silent. Its handler is called under memberlist's lock and must not block.
}

// validate returns every problem found, joined; each is an *leases.InvalidError.
func (c *Config) validate() error {
	var problems []error
	refuse := func(field, value, bounds string) {
		problems = append(problems, &leases.InvalidError{Field: field, Value: clip(value), Want: bounds})
	}
	if c.Cluster.IsZero() {
		refuse("cluster", "", "the cluster's id")
	}
	if !validName(c.Name) {
		refuse("name", c.Name, fmt.Sprintf("1 to %d bytes of printable UTF-8 without spaces and slashes", maxName))
	}
	if !printable(c.Site, maxSite) {
		refuse("site", c.Site, fmt.Sprintf("at most %d bytes of printable UTF-8", maxSite))
	}
	if !validAddress(c.Address) {
		refuse("address", c.Address, fmt.Sprintf("host:port of at most %d bytes", maxAddress))
	}
	if !printable(c.ServerID, maxServerID) {
		refuse("server id", c.ServerID, fmt.Sprintf("at most %d bytes of printable UTF-8", maxServerID))
	}
	if c.Actor == [16]byte{} {
		refuse("actor", "", "16 random bytes")
	}
	c.validateNetwork(refuse)
	return errors.Join(problems...)
}

func (c *Config) validateNetwork(refuse func(field, value, bounds string)) {
	bind, err := netip.ParseAddrPort(c.Bind)
	if err != nil || bind.Addr().Zone() != "" {
		refuse("gossip address", c.Bind, "an IP address without a zone, and a port")
		return
	}
	local := bind.Addr().Unmap().IsLoopback()
	if c.Advertise == "" && bind.Addr().IsUnspecified() {
		refuse("advertised gossip address", "", "the host:port under which the others reach this member, since it listens on every address")
	}
	if c.Advertise != "" {
		host, port, err := net.SplitHostPort(c.Advertise)
		if _, bad := strconv.ParseUint(port, 10, 16); err != nil || bad != nil || host == "" {
			refuse("advertised gossip address", c.Advertise, "host:port")
		}
		ip, err := netip.ParseAddr(host)
		local = local && err == nil && ip.IsLoopback()
	}
	if c.Keyring == nil && !c.Insecure && !local {
		refuse("gossip address", c.Bind, "a loopback address, or a keyring, or Insecure said aloud: without a keyring anybody who reaches the port can pretend to be a member")
	}
}

// defaults fills in what may be left out.
func (c *Config) defaults() {
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Seeds == nil {
		c.Seeds = func() []string { return nil }
	}
}

func validName(s string) bool {
	for _, r := range s {
		if r == ' ' || r == '/' {
			return false
		}
	}
	return s != "" && printable(s, maxName)
}

func validAddress(s string) bool {
	_, _, err := net.SplitHostPort(s)
	return err == nil && printable(s, maxAddress)
}

func printable(s string, bound int) bool {
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return false
		}
	}
	return len(s) <= bound && utf8.ValidString(s)
}

// clip keeps a message from growing with bad input.
func clip(s string) string {
	if len(s) > 40 {
		return s[:40] + "…"
	}
	return s
}
