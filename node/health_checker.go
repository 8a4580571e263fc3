package node

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/vclock/peers"
)

// healthChecker answers the health and readiness checks.
type healthChecker struct {
	*env
	dir     *directory.Directory
	local   *localMember
	driver  *authorityDriver
	prober  *prober
	lessors *lessorManager
	syncer  *statesync.Syncer
}

// checkGrants is like checkLocal, but a follower passes if its leader recently reported that it
// grants leases. With probe set, a follower asks its leader again before it fails.
func (h *healthChecker) checkGrants(probe bool) error {
	if err := h.cfg.TLS.Status().Err; err != nil { // no client can connect
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}

	err := h.lessors.checkLocal()
	redirect, ok := errors.AsType[*leases.NotLeaderError](err)
	g := h.local.raftGroup()
	if !ok || redirect.Leader == "" || g == nil {
		return err
	}

	_, id := g.Raft.LeaderWithID()
	if e, _ := h.dir.Get(string(id)); h.dir.Recent(e.GrantingAt) {
		return nil
	}
	if probe {
		_, _ = h.prober.hello(redirect.Leader) // updates grantingAt
		return h.checkGrants(false)
	}
	return &leases.UnavailableError{Reason: "the leader at " + redirect.Leader + " is not serving"}
}

// security describes the member's certificate and policy for status, or is nil for plaintext. It reads
// no files, because probes call it.
func (e *env) security() *peerv1.Security {
	if e.cfg.TLS == nil {
		return nil
	}

	s := &peerv1.Security{
		PolicyUnhealthy:    !e.cfg.policy().Healthy(),
		Revocations:        e.cfg.policy().Revocations(),
		PolicyRules:        e.cfg.policy().Rules(),
		ClientCertificates: e.clientCerts.proto(),
	}

	cert := e.certificate.Load()
	if cert == nil {
		return s
	}

	s.CertificateRefused = cert.ReloadErr != nil
	s.TrustedCas = cert.TrustedCAs
	s.RootCa = cert.RootCA
	if cert.Expiring {
		s.CertificateExpiresUnixMs = cert.NotAfter.UnixMilli()
	}
	return s
}

// ignoreGrace turns a check for grants into a check for renewals.
func ignoreGrace(err error) error {
	if errors.Is(err, leases.ErrGrace) {
		return nil
	}
	return err
}

func (h *healthChecker) checks() server.HealthChecks {
	return server.HealthChecks{
		"grant": func(context.Context) error { return h.checkGrants(true) },
		"renew": func(context.Context) error { return ignoreGrace(h.checkGrants(true)) },
		"ready": h.ready,
	}
}

// ready returns nil if the node is usable, and the arbiter would let the cluster continue without it.
func (h *healthChecker) ready(context.Context) error {
	if h.cfg.Ephemeral {
		// The probe is the application's too, so an outage of the arbiter must not take all replicas out of service.
		// A deploy stops anyway, because no new member can join.
		return ignoreGrace(h.checkUsable())
	}

	if err := ignoreGrace(h.checkUsable()); err != nil || !h.driver.inUse() {
		return err
	}
	return h.driver.checkRestartable()
}

// checkUsable returns nil if the node is synced and leases can be acquired through it.
func (h *healthChecker) checkUsable() error {
	switch names := h.awaitedPeers(); {
	case len(names) == 1 && names[0] == h.cfg.Name:
		return errs.Errorf(leases.ErrUnavailable, "%s is not a member yet: %v", h.cfg.Name, h.lessors.notServing())
	case len(names) > 0:
		return &leases.UnavailableError{
			Reason: fmt.Sprintf("%s is not synced: waiting to exchange checkpoints and messages with %s",
				h.cfg.Name, peers.Names(names)),
		}
	}
	if err := h.checkPromoted(); err != nil {
		return err
	}
	return h.checkGrants(true)
}

// awaitedPeers returns the members that this node must sync with before it is ready. An ephemeral member may be the
// replacement of one that does not respond, so it does not wait for those. Restores still do if they need them.
func (h *healthChecker) awaitedPeers() []string {
	names := h.syncer.InitialUnsynced()
	if !h.cfg.Ephemeral {
		return names
	}

	root, _ := h.driver.root()
	return slices.DeleteFunc(names, func(name string) bool {
		member, _ := root.Member(name)
		return h.dir.Unresponsive(member.ServerID)
	})
}

// checkPromoted fails while this node waits to become a voter, because the group tolerates fewer
// failures until then. This does not matter in fallback mode. An ephemeral member may never vote, and
// one that leaves waits for its successor.
func (h *healthChecker) checkPromoted() error {
	if h.cfg.Ephemeral {
		return nil
	}

	g := h.local.raftGroup()
	if root, known := h.driver.root(); g == nil || known && root.Mode == authority.Fallback {
		return nil
	}

	server, in := g.Server(h.local.identity().ServerID())
	if in && server.Suffrage != raft.Voter && raftgroup.Voters(g.Servers()) < MaxVoters {
		return &leases.UnavailableError{Reason: h.cfg.Name + " is catching up and is not a voter yet"}
	}
	return nil
}
