package node

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/faults"
	"github.com/coordd/coordd/transport"
)

// env holds what all parts of a node share.
type env struct {
	cfg     Config
	build   version.Build
	log     *slog.Logger // never blocks
	clock   clock.Clock
	metrics *nodeMetrics
	fsm     *fsm.FSM
	gate    *admission.Gate // for the connections of clients and members
	cpus    *admission.CPUMonitor
	faults  *faults.Monitor
	started clock.Instant

	clientCalls *arbiterqueue.Limiter // for every arbiter call that a client causes, except writes of leases

	certificate atomic.Pointer[transport.CertificateStatus] // at the last poll, or nil
	dataDirErr  atomic.Pointer[error]                       // likewise

	clientCerts clientCertificates

	stopping atomic.Bool // Close has been called
	leaving  atomic.Bool // this ephemeral member has handed over its state, and waits for its removal

	ctx    context.Context // ends when the node stops
	cancel context.CancelCauseFunc
	loops  sync.WaitGroup
	fatal  chan struct{} // closed when fatalCause is set

	stateMu    sync.Mutex // guards the fields below
	state      string     // see Status.State
	fatalCause error
}

// These states record past events, so Status replaces them with the node's current role.
const (
	stateNew       = "not started"
	stateJoined    = "joined the Raft group"
	stateServing   = "serving"
	stateTermEnded = "no longer leading"
)

func (e *env) currentState() string {
	e.stateMu.Lock()
	defer e.stateMu.Unlock()
	return e.state
}

// setState sets Status.State and logs changes.
func (e *env) setState(state string) {
	if e.storeState(state) {
		e.log.Info(state)
	}
}

func (e *env) storeState(state string) (changed bool) {
	e.stateMu.Lock()
	defer e.stateMu.Unlock()
	changed = e.state != state
	e.state = state
	return changed
}

func (e *env) fatalErr() error {
	e.stateMu.Lock()
	defer e.stateMu.Unlock()
	return e.fatalCause
}

// recordFatal ends ctx, and reports whether err is the first fatal error.
func (e *env) recordFatal(err error) bool {
	e.stateMu.Lock()
	defer e.stateMu.Unlock()
	if e.fatalCause != nil {
		return false
	}
	e.fatalCause = err
	close(e.fatal)
	e.cancel(err)
	return true
}

// pause sleeps for d or until the node stops.
func (e *env) pause(d time.Duration) {
	_ = clock.Wait(e.ctx, e.clock, e.clock.Now().Add(d))
}
