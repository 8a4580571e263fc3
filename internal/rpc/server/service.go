package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Limits restricts the number of calls that may wait at a Service. Zero selects the default.
type Limits struct {
	SessionAcquires int // pending acquires per session stream; default 131072
	UnaryAcquires   int // pending unary acquires; default 16384
	Watches         int // watches and subscriptions; default 1024
	Sessions        int // the total for the rules' quotas, but not itself enforced; default 65536
}

// ServiceConfig configures a Service. Backend and Status are required.
type ServiceConfig struct {
	// Backend serves the calls. It returns errors while it is not serving.
	Backend leases.Backend
	// Cluster reaches whichever node is serving, and defaults to Backend. The Service uses it to
	// withdraw attempts that it generated, even after Backend has stopped serving, and for calls
	// that it forwards.
	Cluster leases.Backend
	// Status serves the Status call. The request is already validated.
	Status func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error)
	// Members returns the members' addresses, and those that suit a standby connection. Sessions report
	// them to clients. It may be nil.
	Members func() (all, standbys []string)
	// Recovery decides whether reconnecting clients wait here while Backend does not serve. It may be nil.
	Recovery func() admission.Recovery
	// TryRenew may renew a lease for a unary call, at less cost than a session of Backend. Unless it
	// has decided the call, its error is ignored and a session follows. It may be nil.
	TryRenew func(ctx context.Context, session leases.ID, held leases.Ref) (decided bool, err error)
	// RenewInterval returns the current leases.Info.RenewInterval for a domain, or for other names if that is empty.
	// It is called for every renewal, and may be nil.
	RenewInterval func(domain string) time.Duration
	Limits        Limits
	Log           *slog.Logger // nil: silent
}

// Service implements coordd.v1.Coordd on top of a backend. Register it with a server from NewGRPC.
// It is safe for concurrent use.
type Service struct {
	coorddv1.UnimplementedCoorddServer
	backend       leases.Backend
	cluster       leases.Backend
	status        func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error)
	members       func() (all, standbys []string)
	tryRenew      func(context.Context, leases.ID, leases.Ref) (bool, error)
	renewInterval func(domain string) time.Duration
	log           *slog.Logger

	maxAcquires int // per session stream
	maxSessions int
	acquires    chan struct{} // semaphore for unary acquires, including their withdrawal
	watches     chan struct{} // semaphore for watches
	opens       *admission.OpenQueue

	closing    context.Context // canceled when shutdown begins
	beginClose context.CancelFunc
	running    sync.WaitGroup // calls and their goroutines

	mu sync.Mutex // prevents running.Add after closing is canceled
}

var _ coorddv1.CoorddServer = (*Service)(nil)

// NewService returns a Service that is ready to serve.
func NewService(cfg ServiceConfig) *Service {
	if cfg.Cluster == nil {
		cfg.Cluster = cfg.Backend
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}

	s := &Service{
		backend: cfg.Backend, cluster: cfg.Cluster, status: cfg.Status, members: cfg.Members, log: cfg.Log,
		tryRenew:      cfg.TryRenew,
		renewInterval: cfg.RenewInterval,
		maxAcquires:   cmp.Or(cfg.Limits.SessionAcquires, 131072),
		maxSessions:   cmp.Or(cfg.Limits.Sessions, 65536),
		acquires:      make(chan struct{}, cmp.Or(cfg.Limits.UnaryAcquires, 16384)),
		watches:       make(chan struct{}, cmp.Or(cfg.Limits.Watches, 1024)),
		opens:         admission.NewOpenQueue(cfg.Recovery),
	}

	s.closing, s.beginClose = context.WithCancel(context.Background())
	return s
}

// renewIntervalMs returns what responses about a domain ask of holders.
func (s *Service) renewIntervalMs(domain string) uint32 {
	if s.renewInterval == nil {
		return 0
	}
	return wire.MillisUp(s.renewInterval(domain))
}

// Close ends sessions, watches and queued acquires immediately, and other calls after a second. New
// calls fail with ErrClosing. It waits for running calls and withdrawals until ctx is done. It is
// idempotent.
func (s *Service) Close(ctx context.Context) error {
	s.stop()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		s.running.Wait()
	}()
	select {
	case <-ended:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("waiting for calls to finish: %w", context.Cause(ctx))
	}
}

func (s *Service) stop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.beginClose()
}

// enter returns ErrClosing after shutdown has begun. Otherwise the caller must call running.Done.
func (s *Service) enter() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Err() != nil {
		return ErrClosing
	}
	s.running.Add(1)
	return nil
}

// untilClosed returns a context that is canceled the given time after shutdown begins.
func (s *Service) untilClosed(ctx context.Context, grace time.Duration) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(s.closing, func() {
		if grace > 0 {
			select {
			case <-time.After(grace):
			case <-ctx.Done():
			}
		}
		cancel(ErrClosing)
	})
	return ctx, func() { stop(); cancel(nil) }
}

// WantsForwarding reports whether the caller cannot reach the serving node and asks this one to
// forward the call.
func WantsForwarding(ctx context.Context) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, wire.ForwardHeader), "true")
}

// FollowsRedirects reports whether the caller finds the serving node itself. A generated client does not.
func FollowsRedirects(ctx context.Context) bool {
	agent := metadata.ValueFromIncomingContext(ctx, "user-agent")
	return len(agent) > 0 && strings.HasPrefix(agent[0], wire.UserAgent)
}

// backendFor returns the backend for any call but Session.
func (s *Service) backendFor(ctx context.Context) leases.Backend {
	if !FollowsRedirects(ctx) || WantsForwarding(ctx) {
		return s.cluster
	}
	return s.backend
}

// reserve takes a slot within the caller's quota, without waiting. After success, the caller must call
// release.
func reserve(ctx context.Context, c quotas.Counter, resource string, slots chan struct{}) (release func(), _ error) {
	quota := QuotaOf(ctx)
	if err := quota.CheckRoom(c, cap(slots)); err != nil {
		return nil, err
	}
	select {
	case slots <- struct{}{}:
		quota.Add(c, 1)
		return func() { <-slots; quota.Add(c, -1) }, nil
	default:
		return nil, &leases.ExhaustedError{Resource: resource, Limit: uint64(cap(slots))}
	}
}

// ErrClosing is returned during shutdown. It matches leases.ErrUnavailable rather than
// leases.ErrClosed, so that the client tries another node.
var ErrClosing = &leases.UnavailableError{Reason: "node is shutting down"}

// writeError reports a write that shutdown interrupted as an unknown outcome.
func writeError(err error) error {
	if errors.Is(err, leases.ErrClosed) && !errors.Is(err, leases.ErrUnknownOutcome) {
		return fmt.Errorf("%w: node is shutting down (%v)", leases.ErrUnknownOutcome, err)
	}
	return err
}

// readError reports a call without side effects that shutdown interrupted as ErrClosing.
func readError(err error) error {
	if errors.Is(err, leases.ErrClosed) {
		return ErrClosing
	}
	return err
}

// Status describes the cluster and, optionally, one lease.
func (s *Service) Status(ctx context.Context, r *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	if r.Name != "" {
		if err := leases.ValidateName(r.Name); err != nil {
			return nil, err
		}
	}
	return s.status(ctx, r)
}

// Session serves one session stream.
func (s *Service) Session(stream grpc.BidiStreamingServer[coorddv1.SessionRequest, coorddv1.SessionResponse]) error {
	if err := s.enter(); err != nil {
		return wire.ToGRPC(err)
	}
	defer s.running.Done()
	return s.serveSession(stream)
}
