package node

import (
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"regexp"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/gossip"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	drillv1 "github.com/coordd/coordd/transport/api/coordd/drill/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// Defaults and bounds of a Config.
const (
	DefaultElectionTimeout = time.Second
	MinElectionTimeout     = 100 * time.Millisecond
	MaxElectionTimeout     = 10 * time.Second

	// DefaultRebootstrapAfter is long enough for a Raft group to come back by itself.
	DefaultRebootstrapAfter = 30 * time.Second

	DefaultMaxInflightAcquires = 16384
	DefaultMaxWaiters          = 100000
	DefaultMaxWaitersPerName   = 1000

	// MaxVoters is how many members vote at most; the others follow.
	MaxVoters = 7
	// MaxMembers is how many members there are at most, those that vote included.
	MaxMembers = 64
	// maxJoin is how many addresses of other members a node is given at most.
	maxJoin = 64
)

// Config is what a node needs to know. Name and Listen are required, and Data
// unless InMemory is set.
type Config struct {
	// Name tells the node from the other members: 1 to 63 letters, digits, - and
	// _. No two processes may run under one name at the same time.
	Name string
	// Site is where the node runs, for people ("aws", "azure-west").
	Site string
	// DataDir is the folder of the log and of the checkpoints, created with mode 0700 if it
	// is missing.
	DataDir string
	// InMemory keeps the log in memory: for development and tests, since a node
	// that forgets its vote must never come back as the same member.
	InMemory bool
	// Listen is the TCP address for clients and members; Advertise (default:
	// where it listens) is the one that the others are told.
	Listen, Advertise string
	// HTTP is the TCP address for the same calls as JSON over HTTP, for metrics
	// and health; empty: none. It asks nobody for a certificate, so beyond
	// loopback it is refused unless Insecure is set.
	HTTP string
	// Join has the addresses of other members; the node's own may be among them.
	// They are used to found a cluster, to join one, and to find the members
	// again after all addresses have changed.
	Join []string
	// Bootstrap lets the node found a cluster, if its data folder is empty, every
	// member of Join answers that it belongs to none, and none of those that may
	// found too has a smaller name.
	Bootstrap bool
	// FirstEpoch is the epoch of a cluster founded by this node (default 1). Where
	// an earlier cluster handed out tokens to the same resources, it must exceed
	// that cluster's last epoch.
	FirstEpoch uint32
	// ElectionTimeout is how long a node waits for a leader (default 1 s).
	ElectionTimeout time.Duration

	// TLS is used towards clients and members alike; nil speaks plaintext, which
	// is refused beyond loopback unless Insecure is set.
	TLS      *transport.TLS
	Insecure bool

	// MaxInflightAcquires bounds the claims in flight, MaxWaiters and MaxWaitersPerName
	// those that queue for a name. 0: the default.
	MaxInflightAcquires, MaxWaiters, MaxWaitersPerName int

	// Checkpoints bounds what is saved here, Topics each topic's messages, Journal those of
	// the journal. MaxTopics bounds the topics, MaxTopicBytes all of their messages. The zero
	// value: the default. What other members have taken is kept whatever its size.
	Checkpoints     checkpoints.Limits
	Topics, Journal topics.Limits
	MaxTopics       int
	MaxTopicBytes   uint64

	// Arbiter, where it is not nil, decides who brings the cluster forth, and takes over
	// when quorum is lost (docs/design/protocol.md). It is the same for all nodes. Bootstrap,
	// FirstEpoch and Join are not needed with it: the nodes find each other by it, and
	// the log may be in memory.
	Arbiter arbiter.Store
	// ArbiterName tells the clusters that share an arbiter apart: 1 to 63 letters,
	// digits, - and _ (default "coordd").
	ArbiterName string
	// Authority is what a cluster that this node brings forth is to be like; one that
	// is there keeps what it was born with.
	Authority AuthorityConfig
	// RebootstrapAfter is how long the Raft group has no leader, while the arbiter has taken
	// over, before the nodes that see each other form another (default 30 s).
	RebootstrapAfter time.Duration
	// AdminSocketName is the path of the Unix socket for operators (default: AdminSocketName in
	// Data; none where there is no Data).
	AdminSocket string

	// Gossip is the IP address and port, UDP and TCP, for hints among the members: who
	// seems alive, where, and what it has saved, so that what is missing is asked for
	// sooner. Nothing is decided by it. Empty: none. It does not go over Network.
	Gossip string
	// GossipAdvertise (default: Gossip) is the host:port of it that the others are told.
	GossipAdvertise string
	// GossipKeyring is a file with the keys that encrypt it, the same on all members: one
	// a line, in base64, the first to write with; see gossip.LoadKeyring. Beyond loopback
	// it is required unless Insecure is set.
	GossipKeyring string
	// GossipWAN takes longer times for it, for members in more than one site; the same on
	// all members.
	GossipWAN bool

	// Reflection lets gRPC clients ask which calls there are.
	Reflection bool
	// Drills takes the calls of coordd drill, which cut a node off and restart it: for
	// staging clusters alone. nil: the node refuses them.
	Drills drillv1.DrillServer
	// Metrics gets the node's collectors as one, from New to Close; nil: nobody
	// asks for them. One that is a prometheus.Gatherer too, such as a Registry, is
	// served at /metrics of HTTP.
	Metrics prometheus.Registerer

	Network transport.Network // nil: TCP
	Clock   clock.Clock       // nil: the system's
	Log     *slog.Logger      // nil: silent

	// Testing is for this module's own tests.
	hooks nodehook.Hooks

	gossipKeys *gossip.Keyring // of GossipKeyring; nil: none
}

// AuthorityConfig is what is fixed at the birth of a cluster with an arbiter.
type AuthorityConfig struct {
	// Lease is L, the authority lease: how long a leader that reaches nobody may go on,
	// and the greater part of what a takeover takes. 1 s to 1 min (default 10 s).
	Lease time.Duration
	// Shards is how the leases are shared out among the arbiter's registers
	// (default leases.DefaultShards of leases.DefaultShardBytes each).
	Shards leases.Shards
	// MinGracePeriod is the least that the ceiling of TTLs falls to: after a takeover
	// nothing is granted anew for as long as the ceiling (default 30 s).
	MinGracePeriod time.Duration
}

func init() { nodehook.Set = func(c any, h nodehook.Hooks) { c.(*Config).hooks = h } }

var validName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,63}$`)

// Validate fills in the defaults and returns every problem found, joined; each
// is an *leases.InvalidError.
func (c *Config) Validate() error {
	c.setDefaults()
	var problems []error
	refuse := func(field, value, bounds string) {
		problems = append(problems, &leases.InvalidError{Field: field, Value: value, Want: bounds})
	}
	if !validName.MatchString(c.Name) {
		refuse("name", c.Name, "1 to 63 letters, digits, - and _")
	}
	if len(c.Site) > 63 {
		refuse("site", c.Site[:63], "at most 63 bytes")
	}
	if (c.DataDir == "") != c.InMemory && c.hooks.Storage == nil {
		refuse("data", c.DataDir, "a folder, or storage in memory")
	}
	c.validateAuthority(refuse)
	problems = append(problems, c.validateGossip()...)
	for _, err := range []error{c.Checkpoints.Validate(), c.Topics.Validate(), c.Topics.ValidateTotals(c.MaxTopics, c.MaxTopicBytes), c.Journal.Validate()} {
		if err != nil {
			problems = append(problems, err)
		}
	}
	if c.FirstEpoch > tokens.MaxEpoch/2 {
		refuse("first epoch", fmt.Sprint(c.FirstEpoch), fmt.Sprintf("1 to %d", tokens.MaxEpoch/2))
	}
	if c.ElectionTimeout < MinElectionTimeout || c.ElectionTimeout > MaxElectionTimeout {
		refuse("election timeout", c.ElectionTimeout.String(), fmt.Sprintf("%v to %v", MinElectionTimeout, MaxElectionTimeout))
	}
	if len(c.Join) > maxJoin {
		refuse("join", fmt.Sprintf("%d addresses", len(c.Join)), fmt.Sprintf("at most %d addresses", maxJoin))
	}
	for _, a := range append([]string{c.Listen}, c.Join...) {
		if _, _, err := net.SplitHostPort(a); err != nil {
			refuse("address", a, "host:port")
		}
	}
	if host, _, err := net.SplitHostPort(c.Listen); err == nil && c.Advertise == "" && unspecified(host) {
		refuse("advertised address", "none", "the host:port under which the others reach this node, since it listens on every address")
	}
	for _, b := range []struct {
		field string
		value int
	}{{"max claims", c.MaxInflightAcquires}, {"max waiters", c.MaxWaiters}, {"max waiters per name", c.MaxWaitersPerName}} {
		if b.value < 1 || b.value > 10_000_000 {
			refuse(b.field, fmt.Sprint(b.value), "1 to 10000000")
		}
	}
	if c.TLS == nil && !c.Insecure && c.Network == nil && !loopback(c.Listen) {
		refuse("listen address", c.Listen, "a loopback address, or TLS, or Insecure said aloud: without TLS anybody who reaches the port can take every lease")
	}
	if c.HTTP != "" {
		if _, _, err := net.SplitHostPort(c.HTTP); err != nil {
			refuse("http", c.HTTP, "host:port")
		} else if !c.Insecure && !loopback(c.HTTP) {
			refuse("http", c.HTTP, "a loopback address, or Insecure said aloud: anybody who reaches this port can take every lease")
		}
	}
	return errors.Join(problems...)
}

// validateAuthority looks at what belongs to the arbiter.
func (c *Config) validateAuthority(refuse func(field, value, bounds string)) {
	a := c.Authority
	if !validName.MatchString(c.ArbiterName) {
		refuse("arbiter name", c.ArbiterName, "1 to 63 letters, digits, - and _")
	}
	if a.Lease < authority.MinLease || a.Lease > authority.MaxLease || a.Lease%time.Millisecond != 0 {
		refuse("authority lease", a.Lease.String(), fmt.Sprintf("%v to %v, in whole milliseconds", authority.MinLease, authority.MaxLease))
	}
	if a.Shards.Count < 1 || a.Shards.Count > leases.MaxShards {
		refuse("shards", fmt.Sprint(a.Shards.Count), fmt.Sprintf("1 to %d", leases.MaxShards))
	}
	if a.Shards.Bytes < leases.MinShardBytes || a.Shards.Bytes > leases.MaxShardBytes {
		refuse("shard bytes", fmt.Sprint(a.Shards.Bytes), fmt.Sprintf("%d to %d", leases.MinShardBytes, leases.MaxShardBytes))
	}
	if a.MinGracePeriod < leases.MinTTL || a.MinGracePeriod > leases.MaxTTL || a.MinGracePeriod%time.Millisecond != 0 {
		refuse("ttl ceiling floor", a.MinGracePeriod.String(), fmt.Sprintf("%v to %v, in whole milliseconds", leases.MinTTL, leases.MaxTTL))
	}
	if c.RebootstrapAfter < time.Second || c.RebootstrapAfter > time.Hour {
		refuse("reform after", c.RebootstrapAfter.String(), "1s to 1h")
	}
}

func (c *Config) setDefaults() {
	if c.ArbiterName == "" {
		c.ArbiterName = "coordd"
	}
	if c.Authority.Lease == 0 {
		c.Authority.Lease = authority.DefaultLease
	}
	if c.Authority.Shards.Count == 0 {
		c.Authority.Shards.Count = leases.DefaultShards
	}
	if c.Authority.Shards.Bytes == 0 {
		c.Authority.Shards.Bytes = leases.DefaultShardBytes
	}
	if c.Authority.MinGracePeriod == 0 {
		c.Authority.MinGracePeriod = authority.DefaultCeiling
	}
	if c.RebootstrapAfter == 0 {
		c.RebootstrapAfter = DefaultRebootstrapAfter
	}
	if c.AdminSocket == "" && c.DataDir != "" {
		c.AdminSocket = filepath.Join(c.DataDir, AdminSocketName)
	}
	if c.FirstEpoch == 0 {
		c.FirstEpoch = 1
	}
	c.Checkpoints = cmp.Or(c.Checkpoints, checkpoints.DefaultLimits())
	c.Topics, c.Journal = cmp.Or(c.Topics, topics.DefaultLimits()), cmp.Or(c.Journal, topics.DefaultLimits())
	c.MaxTopics, c.MaxTopicBytes = cmp.Or(c.MaxTopics, topics.DefaultTopics), cmp.Or(c.MaxTopicBytes, topics.DefaultTotal)
	if c.ElectionTimeout == 0 {
		c.ElectionTimeout = DefaultElectionTimeout
	}
	if c.MaxInflightAcquires == 0 {
		c.MaxInflightAcquires = DefaultMaxInflightAcquires
	}
	if c.MaxWaiters == 0 {
		c.MaxWaiters = DefaultMaxWaiters
	}
	if c.MaxWaitersPerName == 0 {
		c.MaxWaitersPerName = DefaultMaxWaitersPerName
	}
	if c.Clock == nil {
		c.Clock = clock.System()
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
}

// loopback reports whether addr can be reached from this machine alone.
func loopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

// unspecified reports whether a host to listen on means every address.
func unspecified(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || ip != nil && ip.IsUnspecified()
}

// random draws a number that tells one question from another.
func random() uint64 {
	var b [8]byte
	rand.Read(b[:])
	return binary.BigEndian.Uint64(b[:])
}
