package node

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// Defaults and limits for Config.
const (
	DefaultElectionTimeout = timing.DefaultElectionTimeout // 1 s
	MinElectionTimeout     = 100 * time.Millisecond
	MaxElectionTimeout     = 10 * time.Second

	// DefaultRebootstrapAfter gives a Raft group enough time to recover on its own.
	DefaultRebootstrapAfter = 30 * time.Second

	DefaultMaxInflightAcquires = 16384
	DefaultMaxWaiters          = 100000
	DefaultMaxWaitersPerName   = 1000
	DefaultMaxDomains          = 64

	// MaxVoters is the maximum number of voters. Further members are non-voters.
	MaxVoters = 7
	// MaxMembers is the maximum number of members, including voters.
	MaxMembers = 64
	maxJoin    = 64
)

// ClientsPerCPU is 2000. That many clients, for each CPU of one member, can reconnect within the
// default TTL after the loss of a site. See [admission control].
//
// [admission control]: https://github.com/coordd/coordd/blob/main/docs/design/admission.md
const ClientsPerCPU = admission.ClientsPerCPU

// Config configures a node. Name and Listen are required, as is either DataDir or InMemory.
// With Ephemeral, only Listen and Arbiter are required.
type Config struct {
	// Name identifies the member: 1 to 63 letters, digits, - and _. Two processes must never run
	// under the same name at the same time. An ephemeral member defaults to its host name and a random suffix.
	Name string
	// Site is the node's failure domain, such as "aws" or "azure-west".
	Site string
	// DataDir stores the log, checkpoints and topics. It is created with mode 0700 if missing.
	DataDir string
	// InMemory keeps all state in memory. The node forgets its vote when it stops, so it rejoins as
	// a new incarnation.
	InMemory bool
	// Ephemeral says that the cluster's members come and go, like the replicas of a Deployment. Such a member
	// leaves the cluster when it is closed, and is removed when it dies. Ephemeral implies InMemory and requires
	// Arbiter. The first member records the setting in the arbiter, and all later ones must match it.
	Ephemeral bool
	// Listen is the TCP address for clients and members. Advertise is the address given to them
	// (default: the listen address). If Listen is a wildcard, an ephemeral member advertises its host's only
	// IPv4 address, or else its only IPv6 address, ignoring loopback and link-local ones. With several, set
	// Advertise. With port 0, it also listens only on that address.
	Listen, Advertise string
	// HTTP is the optional TCP address for the JSON API, the status page, metrics and health checks.
	// It follows the same rules as Listen: see TLS.
	HTTP string
	// MetricsListen is an optional TCP address that serves only the metrics and health checks, in
	// plaintext. It may be any address.
	MetricsListen string
	// Join lists up to 64 member addresses and may include this node's own. They are used to
	// bootstrap or join a cluster, and to find the members after all addresses have changed.
	Join []string
	// Bootstrap allows the node to create a cluster. It does so only if its data directory is
	// empty, every node in Join reports that it has no cluster, and no node that may also bootstrap
	// has a name that sorts first.
	Bootstrap bool
	// FirstEpoch is the initial epoch of a cluster that this node bootstraps (default 1). It must
	// exceed the last epoch of any earlier cluster that issued tokens for the same resources.
	FirstEpoch uint32
	// ElectionTimeout is how long a candidate waits for votes (default 1 s). A follower becomes a candidate
	// if the leader is silent for half of it. A lower value also shortens the arbiter's polls and timeouts.
	ElectionTimeout time.Duration

	// TLS secures client and member connections. If it is nil, Listen and HTTP must be loopback
	// addresses unless Insecure is set.
	TLS      *transport.TLS
	Insecure bool
	// Policy decides which tokens are accepted and what each client may do. It requires TLS, and does
	// not apply to clients in this process. Without it, any client certificate can use any name.
	// See LoadPolicy.
	Policy *Policy

	// MaxInflightAcquires limits the acquires being replicated at once. MaxWaiters and
	// MaxWaitersPerName limit the queued ones. Zero selects the default.
	MaxInflightAcquires, MaxWaiters, MaxWaitersPerName int
	// MaxLeases limits the leases of a cluster without an arbiter; allow 32 KiB of memory for each. The
	// node's MaxDomains divide four times as many equally. Zero means no limit.
	MaxLeases int
	// MemoryLimit is the size in bytes that the process's heap may reach. Near it, the node closes the
	// connections of the policy rule that sends the most. Zero means no limit.
	MemoryLimit uint64
	// CPUs is how many CPUs the process may use, such as 0.5. While it uses most of them, the node accepts new
	// clients more slowly. On Linux, it counts fewer while other programs starve it. Zero means no limit.
	CPUs float64
	// MaxClients is the number of TLS clients in the cluster at which the node refuses new ones. Zero
	// selects ClientsPerCPU for each of its CPUs, or no limit if CPUs is zero too. A shortage of CPU,
	// or less than a quarter of one, lowers the limit, unless MaxClients is above that default.
	MaxClients int
	// MaxTTL is the longest TTL that this node grants, from leases.MinTTL to leases.MaxTTL (the
	// default). Existing leases are not affected. Use the same value on all members.
	MaxTTL time.Duration

	// MaxDomains limits the domains that this node takes (default 64; see leases.DomainOf). It
	// accepts as many again from members that stop.
	MaxDomains int
	// MaxDelegatedTTL is the longest TTL of a name in a domain, up to MaxTTL (default leases.DefaultTTL,
	// or 5 s with Ephemeral). A crashed delegate blocks its domains for 7 to 12 s longer than this.
	MaxDelegatedTTL time.Duration
	// DomainSites pins domains, such as "@jobs", to sites. Another site holds such a domain only
	// while no member of its own site is reachable. Use the same value on all members.
	DomainSites map[string]string

	// Checkpoints limits the checkpoint store, Topics each topic, and Journal the journal.
	// MaxTopics and MaxTopicBytes limit all topics together. Zero values select the defaults.
	// Writes that other members accepted are stored regardless of these limits.
	Checkpoints     checkpoints.Limits
	Topics, Journal topics.Limits
	MaxTopics       int
	MaxTopicBytes   uint64

	// Arbiter, if set, decides which node bootstraps the cluster and stores the leases when quorum
	// is lost. All members must use the same one. Nodes discover each other through it, so
	// Bootstrap, FirstEpoch and Join are not needed, and the log may be in memory. Use
	// replicated.New with the ID from coordd arbiter init, or setup.Memory in tests.
	Arbiter arbiter.Store
	// RebootstrapAfter is how long the Raft group may be leaderless in fallback mode before the
	// remaining nodes form a new group (default 30 s). Ephemeral members wait at most 5 s.
	RebootstrapAfter time.Duration
	// RunRetention is the least time for which the run records that this node writes are kept: 1 hour to
	// 10 years (default runs.DefaultRetention).
	RunRetention time.Duration
	// AdminSocket is the path of the admin Unix socket (default: AdminSocketName in DataDir, or no
	// socket without DataDir).
	AdminSocket string

	// Gossip is the optional IP address and port (UDP and TCP) for gossip. Gossip only speeds up
	// the discovery of addresses; correctness never depends on it. It does not use Network.
	Gossip string
	// GossipAdvertise is the host:port given to other members (default: Gossip). If Gossip is a wildcard,
	// an ephemeral member uses the host of Advertise.
	GossipAdvertise string
	// GossipKeyring is a file of encryption keys shared by all members: one base64 key per line,
	// with the primary key first. Only its owner may have access to it. It is required for a
	// non-loopback address unless Insecure is set.
	GossipKeyring string
	// GossipWAN selects longer timeouts for multi-site clusters. It must match on all members.
	GossipWAN bool

	// Reflection enables gRPC server reflection.
	Reflection bool
	// Metrics, if set, holds the node's collector from New until Close. If it is also a
	// prometheus.Gatherer, the HTTP servers expose it at /metrics.
	Metrics prometheus.Registerer

	Network transport.Network // default: TCP
	Clock   clock.Clock       // default: the system clock
	// Log receives records through a bounded queue (default: discard). If its handler blocks or
	// fails, records are dropped and counted. Only the handler's Enabled method must not block.
	Log *slog.Logger

	hooks nodehook.Hooks

	gossipKeys *gossip.Keyring // loaded from GossipKeyring
}

func init() { nodehook.Set = func(c any, h nodehook.Hooks) { c.(*Config).hooks = h } }

var validName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,63}$`)

// Validate fills in the defaults and returns all problems as joined *leases.InvalidError values. They
// name fields, such as Config.MaxTTL. An empty Value means that the field is required.
func (c *Config) Validate() error {
	c.setDefaults()
	if err := c.setEphemeralDefaults(hostaddr.Own); err != nil {
		return errors.Join(err) // later checks would repeat it
	}

	var problems []error
	reject := func(field, value, want string) {
		problems = append(problems, &leases.InvalidError{Field: field, Value: value, Want: want})
	}
	if !validName.MatchString(c.Name) {
		reject("Config.Name", c.Name, "1 to 63 letters, digits, - and _")
	}
	if len(c.Site) > 63 {
		reject("Config.Site", c.Site[:63], "at most 63 bytes")
	}
	if c.Ephemeral {
		c.validateEphemeral(reject)
	} else if (c.DataDir == "") != c.InMemory && c.hooks.Storage == nil {
		reject("Config.DataDir", c.DataDir, "either a directory or, with an arbiter, Config.InMemory")
	}

	c.validateListeners(reject)
	c.validateAuthority(reject)
	c.validateDomains(reject)
	problems = append(problems, c.validateGossip()...)
	for _, err := range []error{
		qualify("Config.Checkpoints.", c.Checkpoints.Validate()),
		qualify("Config.Topics.", c.Topics.Validate()),
		qualify("Config.", c.Topics.ValidateTotals(c.MaxTopics, c.MaxTopicBytes)),
		qualify("Config.Journal.", c.Journal.Validate()),
	} {
		if err != nil {
			problems = append(problems, err)
		}
	}

	checkRange(reject, "Config.FirstEpoch", c.FirstEpoch, 1, tokens.MaxEpoch/2)
	checkRange(reject, "Config.ElectionTimeout", c.ElectionTimeout, MinElectionTimeout, MaxElectionTimeout)
	checkMillis(reject, "Config.MaxTTL", c.MaxTTL, leases.MinTTL, leases.MaxTTL)
	if len(c.Join) > maxJoin {
		reject("Config.Join", fmt.Sprintf("%d addresses", len(c.Join)), fmt.Sprintf("at most %d addresses", maxJoin))
	}

	for _, a := range c.Join {
		if _, _, err := net.SplitHostPort(a); err != nil {
			reject("Config.Join", a, "host:port")
		}
	}
	if err := c.validateAdvertise(); err != nil {
		problems = append(problems, err)
	}

	const maxAcquires = 10_000_000
	checkRange(reject, "Config.MaxInflightAcquires", c.MaxInflightAcquires, 1, maxAcquires)
	checkRange(reject, "Config.MaxWaiters", c.MaxWaiters, 1, maxAcquires)
	checkRange(reject, "Config.MaxWaitersPerName", c.MaxWaitersPerName, 1, maxAcquires)
	checkRange(reject, "Config.MaxClients", c.MaxClients, 0, maxAcquires)
	if c.Policy != nil && c.TLS == nil {
		reject("Config.Policy", "set", "TLS too, because plaintext has no identities; set Config.TLS")
	}
	if leaf := c.TLS.Status().Leaf; c.policy().CheckRevoked(leaf) != nil {
		reject("Config.TLS", leaf.Subject.String(), "a certificate that is not in the revoked list of Config.Policy")
	}
	return errors.Join(problems...)
}

// qualify adds a prefix to the field that err names, if any.
func qualify(prefix string, err error) error {
	if invalid, ok := errors.AsType[*leases.InvalidError](err); ok {
		invalid.Field = prefix + invalid.Field
	}

	return err
}

func (c *Config) validateEphemeral(reject func(field, value, want string)) {
	if c.Arbiter == nil {
		reject("Config.Arbiter", "", "the stores through which ephemeral members find each other")
	}

	if c.DataDir != "" {
		reject("Config.DataDir", c.DataDir, "none with Config.Ephemeral, which keeps all state in memory")
	}

	if len(c.Join) > 0 {
		reject("Config.Join", c.Join[0], "none with Config.Ephemeral, because members join through the arbiter")
	}

	if c.Bootstrap {
		reject("Config.Bootstrap", "true", "false with Config.Ephemeral, because members bootstrap through the arbiter")
	}
}

func checkRange[T cmp.Ordered](reject func(field, value, want string), field string, value, low, high T) {
	if value < low || value > high {
		reject(field, fmt.Sprint(value), fmt.Sprintf("%v to %v", low, high))
	}
}

func checkMillis(reject func(field, value, want string), field string, d, low, high time.Duration) {
	if d < low || d > high || d%time.Millisecond != 0 {
		reject(field, d.String(), fmt.Sprintf("%v to %v, in whole milliseconds", low, high))
	}
}

func (c *Config) validateListeners(reject func(field, value, want string)) {
	check := func(field, addr string, needsTLS bool) {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			reject(field, addr, "host:port")
		} else if needsTLS && c.TLS == nil && !c.Insecure && !loopback(addr) {
			reject(field, addr, "a loopback address while TLS is off; set Config.TLS, or set Config.Insecure")
		}
	}

	check("Config.Listen", c.Listen, c.Network == nil)
	if c.HTTP != "" {
		check("Config.HTTP", c.HTTP, true)
	}
	if c.MetricsListen != "" {
		check("Config.MetricsListen", c.MetricsListen, false)
	}
}

func (c *Config) validateAuthority(reject func(field, value, want string)) {
	if c.RunRetention < runs.MinRetention || c.RunRetention > 10*365*24*time.Hour {
		reject("Config.RunRetention", c.RunRetention.String(), "1h to 87600h")
	}
	if c.RebootstrapAfter < time.Second || c.RebootstrapAfter > time.Hour {
		reject("Config.RebootstrapAfter", c.RebootstrapAfter.String(), "1s to 1h")
	}
}

func (c *Config) validateDomains(reject func(field, value, want string)) {
	checkRange(reject, "Config.MaxDomains", c.MaxDomains, 1, 512) // each of a client's domains needs its own stream
	if ttl := c.MaxDelegatedTTL; ttl != c.MaxTTL &&
		(ttl < leases.MinTTL || ttl > c.MaxTTL || ttl%time.Millisecond != 0) {
		reject("Config.MaxDelegatedTTL", ttl.String(), fmt.Sprintf("%v to %v (Config.MaxTTL), in whole milliseconds",
			leases.MinTTL, c.MaxTTL))
	}
	for _, domain := range slices.Sorted(maps.Keys(c.DomainSites)) {
		if site := c.DomainSites[domain]; !leases.IsDomain(domain) || site == "" {
			reject("Config.DomainSites", domain+"="+site, "a domain and a site, as in @jobs=aws")
		}
	}
}

func (c *Config) setDefaults() {
	c.InMemory = c.InMemory || c.Ephemeral
	c.RunRetention = cmp.Or(c.RunRetention, runs.DefaultRetention)
	c.RebootstrapAfter = cmp.Or(c.RebootstrapAfter, DefaultRebootstrapAfter)
	if c.AdminSocket == "" && c.DataDir != "" {
		c.AdminSocket = filepath.Join(c.DataDir, AdminSocketName)
	}

	c.FirstEpoch = cmp.Or(c.FirstEpoch, 1)
	c.Checkpoints = cmp.Or(c.Checkpoints, checkpoints.DefaultLimits())
	c.Topics, c.Journal = cmp.Or(c.Topics, topics.DefaultLimits()), cmp.Or(c.Journal, topics.DefaultLimits())
	c.MaxTopics, c.MaxTopicBytes = cmp.Or(c.MaxTopics, topics.DefaultTopics), cmp.Or(c.MaxTopicBytes,
		topics.DefaultTotal)
	c.ElectionTimeout = cmp.Or(c.ElectionTimeout, DefaultElectionTimeout)
	c.MaxInflightAcquires = cmp.Or(c.MaxInflightAcquires, DefaultMaxInflightAcquires)
	c.MaxTTL = cmp.Or(c.MaxTTL, leases.MaxTTL)
	c.MaxDomains = cmp.Or(c.MaxDomains, DefaultMaxDomains)
	c.MaxDelegatedTTL = cmp.Or(c.MaxDelegatedTTL, min(c.defaultMaxDelegatedTTL(), c.MaxTTL))
	c.MaxWaiters = cmp.Or(c.MaxWaiters, DefaultMaxWaiters)
	c.MaxWaitersPerName = cmp.Or(c.MaxWaitersPerName, DefaultMaxWaitersPerName)
	c.Clock = cmp.Or(c.Clock, clock.System())
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))
}

func loopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

// validateAdvertise checks that other members can dial the advertised address and will accept the
// certificate for it.
func (c *Config) validateAdvertise() error {
	const want = "the host:port at which other members can reach this one"
	host, port, err := net.SplitHostPort(cmp.Or(c.Advertise, c.Listen))
	number, portErr := strconv.ParseUint(port, 10, 16)
	switch {
	case c.Advertise != "" && (portErr != nil || number == 0 || hostaddr.Wildcard(host)):
		return &leases.InvalidError{
			Field: "Config.Advertise",
			Value: c.Advertise,
			Want:  want + ", not a wildcard or port 0",
		}
	case err == nil && hostaddr.Wildcard(host):
		return &leases.InvalidError{Field: "Config.Advertise", Want: want + ", because it listens on all interfaces"}
	case c.Advertise == "" && net.ParseIP(host) == nil:
		host = "" // unknown until Start resolves Listen
	}
	return c.TLS.CheckMember(c.certifiedHost(host))
}

// sharedSettings returns the flags that make a job's outcome depend on the member if they differ.
func (c *Config) sharedSettings() map[string]string {
	pins := sha256.Sum256(fmt.Append(nil, c.DomainSites)) // fmt sorts the keys
	settings := map[string]string{
		"max-ttl": c.MaxTTL.String(), "max-delegated-ttl": c.MaxDelegatedTTL.String(),
		"run-retention": c.RunRetention.String(), "checkpoint-value-bytes": fmt.Sprint(c.Checkpoints.Value),
		"domain-site": fmt.Sprintf("%x", pins[:4]),
	}
	if c.hooks.Drills != nil {
		settings["enable-drills"] = "true"
	}
	return settings
}

func newNonce() uint64 {
	var b [8]byte
	rand.Read(b[:])
	return binary.BigEndian.Uint64(b[:])
}

func (c *Config) gossip(cluster leases.ID) gossip.Config {
	return gossip.Config{
		Cluster: cluster, Name: c.Name, Site: c.Site, Address: cmp.Or(c.Advertise, c.Listen),
		Bind: c.Gossip, Advertise: c.GossipAdvertise, Keyring: c.gossipKeys, Insecure: c.Insecure, WAN: c.GossipWAN,
	}
}

// validateGossip loads the keyring and returns all problems with the gossip settings.
func (c *Config) validateGossip() []error {
	if c.Gossip == "" {
		if c.GossipAdvertise != "" || c.GossipKeyring != "" || c.GossipWAN {
			want := "the IP address and port to listen on, because other gossip options are set"
			return []error{&leases.InvalidError{Field: "Config.Gossip", Want: want}}
		}
		return nil
	}

	c.gossipKeys = nil
	if c.GossipKeyring != "" {
		keys, err := gossip.LoadKeyring(c.GossipKeyring)
		if err != nil {
			return []error{leases.Invalidf("Config.GossipKeyring", c.GossipKeyring, "a valid keyring file: %v", err)}
		}
		c.gossipKeys = keys
	}

	_, err := gossip.New(c.gossip(leases.ID{1}))
	if all, joined := err.(interface{ Unwrap() []error }); joined {
		return all.Unwrap()
	}
	return nil
}

func (c *Config) size() admission.MemberSize {
	return admission.MemberSize{CPUs: c.CPUs, MaxClients: c.MaxClients}
}
