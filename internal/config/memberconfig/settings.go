// Package memberconfig turns a member's settings into a node.Config, for coordd serve and package member. Each
// setting is a flag, whose name is also its key in a file.
package memberconfig

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
)

// Settings holds the values of a member's flags, and the stores that Load opens for them.
type Settings struct {
	// Drills and Rejoin are for the caller to implement.
	Drills, Rejoin bool
	// NewArbiter combines the stores. The default calls replicated.New.
	NewArbiter func(id string, stores []replicated.Replica, log *slog.Logger) arbiter.Store

	flags *pflag.FlagSet
	style flagset.Style

	node    node.Config // fields that map directly to flags
	policy  string
	http    httpFlag
	arbiter flagset.Arbiter
	tls     flagset.TLS
	log     logFlags

	stores []replicated.Replica
	opened arbiter.Store
}

func newArbiter(id string, stores []replicated.Replica, log *slog.Logger) arbiter.Store {
	return replicated.New(id, stores, log)
}

// Register adds a member's flags to fs. Errors will name them in the given style.
func Register(fs *pflag.FlagSet, style flagset.Style) *Settings {
	s := &Settings{NewArbiter: newArbiter, flags: fs, style: style}
	s.arbiter.Style = style

	c := &s.node
	c.Listen = client.DefaultAddr

	fs.StringVar(&c.Name, "name", "", "unique member `name` (required)")
	fs.StringVar(&c.Site, "site", "", "failure domain, such as aws or azure-west")
	fs.StringVar(&c.DataDir,
		"data-dir", "", "`directory` for the log, checkpoints and topics (required without an arbiter)")
	fs.BoolVar(&c.InMemory, "memory", false, "keep the log in memory (default with an arbiter and no --data-dir)")
	fs.BoolVar(&c.Ephemeral, "ephemeral", false,
		"members come and go, like replicas of a Deployment; needs an arbiter; set it on all members")
	s.log.register(fs)
	flagset.EndSection(fs, "Member")

	fs.Var((*flagset.Address)(&c.Listen), "listen", "listen address for clients and members")
	fs.Var((*flagset.Address)(&c.Advertise), "advertise", "address announced to others (default: --listen)")
	fs.Var(&s.http,
		"http", "address of the JSON API and status page (default: the next port; without TLS, on loopback)")
	fs.Var((*flagset.Address)(&c.MetricsListen),
		"metrics", "address that serves only metrics and health checks, in plaintext")
	fs.StringVar(&c.AdminSocket,
		"admin-socket", "", "admin socket `file` (default: "+node.AdminSocketName+" in --data-dir)")
	fs.BoolVar(&c.Reflection, "reflection", false, "enable gRPC server reflection")
	flagset.EndSection(fs, "Network")

	fs.Var((*flagset.Addresses)(&c.Join), "join", "member addresses; may include this member")
	fs.BoolVar(&c.Bootstrap, "bootstrap", false, "create the cluster if it does not exist")
	fs.BoolVar(&s.Rejoin, "rejoin", false,
		"if this member was removed, set its data aside, so that the next start joins as a new one")
	fs.Uint32Var(&c.FirstEpoch, "first-epoch", 1, "initial epoch; set it above that of a cluster you replace")
	fs.DurationVar(&c.ElectionTimeout, "election-timeout", node.DefaultElectionTimeout,
		"Raft election timeout; use the same on all members")
	flagset.EndSection(fs, "Cluster")

	s.tls.Register(fs)
	fs.StringVar(&s.policy, "policy", "", "YAML `file` with OIDC issuers and access rules; reloaded when it changes")
	fs.BoolVar(&c.Insecure, "insecure", false,
		"allow plaintext on non-loopback addresses; anyone who can connect can take any lease")
	fs.BoolVar(&s.Drills, "enable-drills", false, "let coordd drill partition and restart this member (staging only)")
	flagset.EndSection(fs, "Security")

	s.arbiter.Register(fs)
	fs.DurationVar(&c.RebootstrapAfter, "rebootstrap-after", node.DefaultRebootstrapAfter,
		"time without a leader in fallback mode before a new Raft group forms")
	fs.DurationVar(&c.RunRetention, "run-retention", runs.DefaultRetention,
		"least time to keep the records of run --once")
	flagset.EndSection(fs, "Arbiter and failover")

	fs.IntVar(&c.MaxDomains, "max-domains", node.DefaultMaxDomains,
		"maximum domains, such as @jobs, that this member takes; a memory limit lowers the default")
	fs.DurationVar(&c.MaxDelegatedTTL, "max-delegated-ttl", leases.DefaultTTL,
		"longest TTL in a domain, up to --max-ttl; 5s with --ephemeral; a crash blocks the domain for 7s longer")
	fs.Var((*domainSites)(&c.DomainSites),
		"domain-site", "pin a domain to a site; repeatable; use the same on all members")
	flagset.EndSection(fs, "Delegation")

	fs.Var((*flagset.Address)(&c.Gossip), "gossip", "IP address and port for gossip over UDP and TCP (default: off)")
	fs.Var((*flagset.Address)(&c.GossipAdvertise),
		"gossip-advertise", "gossip address announced to other members (default: --gossip)")
	fs.StringVar(&c.GossipKeyring,
		"gossip-keyring", "", "`file` with the gossip keys; required on non-loopback addresses")
	fs.BoolVar(&c.GossipWAN, "gossip-wan", false, "use timeouts suited to several sites; set it on all members")
	flagset.EndSection(fs, "Gossip")

	fs.DurationVar(&c.MaxTTL, "max-ttl", leases.MaxTTL, "longest TTL to grant; use the same value on all members")
	fs.IntVar(&c.MaxInflightAcquires, "max-inflight-acquires", node.DefaultMaxInflightAcquires,
		"maximum acquires in progress")
	fs.IntVar(&c.MaxWaiters, "max-waiters", node.DefaultMaxWaiters, "maximum queued acquires")
	fs.IntVar(&c.MaxWaitersPerName, "max-waiters-per-name", node.DefaultMaxWaitersPerName,
		"maximum queued acquires per lease")
	fs.IntVar(&c.MaxClients, "max-clients", 0,
		fmt.Sprintf("maximum TLS clients in the cluster (default %d per CPU)", node.ClientsPerCPU))
	RegisterLimits(fs, c)
	flagset.EndSection(fs, "Limits")

	return s
}

// nodeConfig returns the settings that depend only on flags.
func (s *Settings) nodeConfig() node.Config {
	c := s.node
	SetJournalLimits(&c)
	if !s.flags.Changed("max-delegated-ttl") {
		c.MaxDelegatedTTL = 0 // the node's default follows --ephemeral and a lower --max-ttl
	}
	return c
}

// Load reads the certificates and the policy, and opens the stores without sending a request. It changes nothing
// in the process. The caller must Validate the result, and call Close even after an error.
func (s *Settings) Load(ctx context.Context, log *slog.Logger) (c node.Config, err error) {
	if err := RejectZeros(s.flags, s.style); err != nil {
		return c, err
	}

	c = s.nodeConfig()
	c.Log = log
	fitLimits(s.flags, &c, processMemory())

	if s.http != httpOff {
		c.HTTP = string(s.http)
	}

	if c.TLS, err = s.tls.Load(s.style); err != nil {
		return c, err
	}

	if s.policy != "" {
		if c.Policy, err = node.LoadPolicy(s.policy); err != nil {
			return c, s.style.Errorf("%v", err)
		}
	}

	err = s.openArbiter(ctx, &c)

	return c, err
}

// openArbiter checks the arbiter-related flags and sets c.Arbiter.
func (s *Settings) openArbiter(ctx context.Context, c *node.Config) (err error) {
	hasArbiter := len(s.arbiter.URLs) > 0
	switch {
	case s.arbiter.ID != "" && !hasArbiter:
		return s.style.Errorf("--arbiter-id is set without --arbiter; pass the URL of each store")
	case c.InMemory && !hasArbiter:
		return s.style.Errorf("--memory requires --arbiter; without an arbiter, use --data-dir")
	case c.InMemory && c.DataDir != "":
		return s.style.Errorf("--memory and --data-dir are mutually exclusive")
	case hasArbiter && c.Bootstrap:
		return s.style.Errorf("--bootstrap and --arbiter are mutually exclusive; " +
			"remove --bootstrap, since the members bootstrap through the arbiter")
	case hasArbiter && c.FirstEpoch != 1:
		return s.style.Errorf("--first-epoch and --arbiter are mutually exclusive; " +
			"bootstrap without an arbiter, then run coordd arbiter adopt")
	case !hasArbiter:
		return nil
	}

	c.InMemory = c.DataDir == ""
	missingID := s.arbiter.RequireID()
	if s.stores, err = s.arbiter.Replicas(ctx, c.Log); err != nil {
		return err
	}

	s.opened = s.NewArbiter(s.arbiter.ID, s.stores, c.Log)
	c.Arbiter = s.opened

	return missingID
}

// closeTimeout limits Close. The PostgreSQL driver waits 15 s for a server that does not respond.
const closeTimeout = time.Second

// Close closes the arbiter and its stores, if Load has opened them. After a second, it returns and
// finishes in the background.
func (s *Settings) Close() {
	closed := make(chan struct{})
	go func() {
		defer close(closed)

		storeurl.Close(s.opened)
		storeurl.CloseAll(s.stores)
	}()

	select {
	case <-closed:
	case <-time.After(closeTimeout):
	}
}
