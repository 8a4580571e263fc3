package node

import (
	"context"
	"crypto/x509"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/pki/certexpiry"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// certificatePoll is how often a member looks for a new certificate if it makes no connections.
const certificatePoll = 5 * time.Second

// certificateWatcher reacts to changes of the member's certificate, and watches those of clients.
type certificateWatcher struct {
	*env
	dir       *directory.Directory
	local     *localMember
	driver    *authorityDriver
	domains   *domains.Manager
	timeOfDay *clusterClock
}

// trackClients keeps env.clientCerts up to date, and closes the connections that the member would no longer accept.
func (w *certificateWatcher) trackClients() {
	var checker connectionChecker
	for w.cfg.TLS != nil && w.ctx.Err() == nil {
		w.pause(certificatePoll)
		open := w.gate.CertifiedConns()
		w.clientCerts.refresh(open, w.dir.Reachable())

		// Without a valid certificate of its own, the member would not get renewed clients back.
		if own := w.cfg.TLS.Status(); own.Leaf != nil && own.Err == nil {
			w.closeRejected(checker.check(open, w.cfg.TLS.ClientCAs(), w.timeOfDay.now()))
		}
	}
}

func (w *certificateWatcher) closeRejected(rejected map[*x509.Certificate]error) {
	if len(rejected) == 0 {
		return
	}

	var example *x509.Certificate
	closed := w.gate.CloseIf(func(cert *x509.Certificate) bool {
		if rejected[cert] == nil {
			return false
		}
		example = cert
		return true
	})

	if closed > 0 {
		w.log.Warn("closed connections that were opened with certificates that are no longer valid",
			"connections", closed, "example", certexpiry.Name(example), "err", rejected[example])
	}
}

// run logs reloads of the certificate, and each new problem with it. It sets env.certificate.
func (w *certificateWatcher) run() {
	last := w.cfg.TLS.Status()
	for w.certificate.Store(new(last)); !last.NotAfter.IsZero() && w.ctx.Err() == nil; {
		w.pause(certificatePoll)
		now := w.cfg.TLS.Status()
		hasDomains := len(w.domains.Status()) > 0
		w.certificate.Store(&now)
		switch {
		case now.Err != nil && last.Err == nil:
			w.log.Error("the certificate is invalid, so new connections fail; replace its files", "err", now.Err)
		case now.ReloadErr != nil &&
			(last.ReloadErr == nil ||
				now.ReloadErr.Error() != last.ReloadErr.Error()): //arch:error-text it avoids a repeated log line
			w.log.Warn("cannot reload the certificate; using the previous one", "expires", now.NotAfter,
				"err", now.ReloadErr)
		case now.ReloadErr == nil && (last.ReloadErr != nil || !now.NotAfter.Equal(last.NotAfter)):
			w.log.Info("reloaded the certificate", "expires", now.NotAfter)
		}
		last = now
		if now.Err != nil {
			w.stepDown(hasDomains)
		}
	}
}

// stepDown transfers leadership, because Raft's open connections would let this member lead although no client can
// connect to it. A new leader must dial a majority. Without one, the member disconnects, so that the others take over
// through the arbiter. If their certificates are about to expire too, holders are safer on the connections they have.
func (w *certificateWatcher) stepDown(hasDomains bool) {
	g := w.local.raftGroup()
	if g == nil || g.Raft.State() != raft.Leader {
		return
	}

	var valid []raft.Server
	var mayTakeOver bool
	servers := g.Servers()
	for _, s := range servers {
		e, alive := w.dir.Alive(string(s.ID))
		if alive && s.Suffrage == raft.Voter && !isExpiring(e) {
			valid, mayTakeOver = append(valid, s), mayTakeOver || w.driver.inUse() && !e.NoArbiter
		}
	}
	if len(valid) <= raftgroup.Voters(servers)/2 {
		if mayTakeOver && w.driver.arbiterUsable() {
			if hasDomains { // their handovers need the connections
				w.pause(2 * domains.UrgentMoveDelay)
			}
			w.log.Warn("disconnecting from the other members, because the certificate is invalid")
			w.gate.CloseIf(func(cert *x509.Certificate) bool {
				return mux.IsMember([][]*x509.Certificate{{cert}})
			})
		}
		return
	}

	for _, s := range valid {
		if e, _ := w.dir.Get(string(s.ID)); w.driver.checkSuccessor(e) == nil {
			w.log.Warn("transferring leadership, because the certificate is invalid", "to", e.Name)
			ctx, cancel := context.WithTimeout(w.ctx, certificatePoll)
			err := g.TransferLeadership(ctx, s)
			cancel()
			if err == nil {
				return
			}
		}
	}
}

// isExpiring reports whether a member's certificate ends too soon for it to replace one whose certificate has ended.
func isExpiring(e directory.Peer) bool { return e.CertificateEndsBefore(time.Now().Add(time.Hour)) }
