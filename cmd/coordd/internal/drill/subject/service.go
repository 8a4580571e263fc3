package subject

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/coordd/coordd/cmd/coordd/internal/drill/links"
	"github.com/coordd/coordd/internal/nodehook"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

const (
	// maxCut limits the number of addresses in an Inject request.
	maxCut = node.MaxMembers
	// responseDelay postpones the kill so that the response to Restart can be sent.
	responseDelay = 50 * time.Millisecond
	startTimeout  = 10 * time.Second
)

// Service runs a node and serves the RPCs of coordd drill. Start, Done, Err and Close behave like
// the methods of node.Node. It is safe for concurrent use.
type Service struct {
	drillv1.UnimplementedDrillServer
	subject *Subject
	links   *links.Network
	config  node.Config
	clock   clock.Clock
	log     *slog.Logger

	ctx     context.Context // canceled by Close
	cancel  context.CancelFunc
	running sync.WaitGroup
	fatal   chan struct{}

	mu         sync.Mutex // guards the fields below
	err        error      // set when fatal is closed
	restarting bool
	restarts   uint32
	generation int           // incremented whenever the faults are replaced
	logged     string        // the faults as last logged
	expiry     *clock.Timer  // expires the faults; nil before the first fault
	replaced   chan struct{} // closed when a restart replaces the current node
}

// NewService validates config and returns a service that is not started. It ignores config.Network.
func NewService(config node.Config) (*Service, error) {
	if err := config.Validate(); err != nil {
		return nil, err
	}
	s := &Service{
		links: links.NewSingleHost(), clock: config.Clock, log: config.Log.With("node", config.Name),
		fatal: make(chan struct{}),
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	nodehook.Set(&config, nodehook.Hooks{Drills: s})
	s.config = config
	s.subject = New(config, s.links, rand.New(rand.NewPCG(rand.Uint64(), 0)))
	return s, nil
}

// Start starts the node.
func (s *Service) Start(ctx context.Context) error {
	if err := s.subject.Start(ctx); err != nil {
		return err
	}
	s.watch()
	return nil
}

// watch fails the service if the current node stops for any reason other than Restart or Close.
func (s *Service) watch() {
	n := s.subject.Node()
	replaced := make(chan struct{})
	s.mu.Lock()
	s.replaced = replaced
	s.mu.Unlock()
	s.running.Go(func() {
		select {
		case <-n.Done():
			s.fail(n.Err())
		case <-replaced:
		case <-s.ctx.Done():
		}
	})
}

func (s *Service) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err = err
		close(s.fatal)
	}
}

// Done returns a channel that is closed when the node fails. Err then returns the cause.
func (s *Service) Done() <-chan struct{} { return s.fatal }

// Err returns nil until Done is closed.
func (s *Service) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// CheckReady returns the result of the node's CheckReady, or an error during a restart.
func (s *Service) CheckReady(ctx context.Context) error {
	if n := s.subject.Node(); n != nil {
		return n.CheckReady(ctx)
	}
	return &leases.UnavailableError{Reason: s.config.Name + " is restarting"}
}

// CloseDelay returns the node's CloseDelay, or 0 during a restart.
func (s *Service) CloseDelay() time.Duration {
	if n := s.subject.Node(); n != nil {
		return n.CloseDelay()
	}
	return 0
}

// Close removes all faults and closes the node.
func (s *Service) Close(ctx context.Context) error {
	s.cancel()
	s.clearFaults()
	closed := make(chan error, 1)
	go func() {
		s.running.Wait()
		var err error
		if n := s.subject.Node(); n != nil {
			err = n.Close(ctx)
		}
		s.subject.Wait()
		s.links.Close()
		closed <- err
	}()

	select {
	case err := <-closed:
		return err
	case <-ctx.Done():
		return fmt.Errorf("timed out waiting for the node to stop: %w", context.Cause(ctx))
	}
}

// Describe implements drillv1.DrillServer.
func (s *Service) Describe(ctx context.Context, _ *drillv1.DescribeRequest) (*drillv1.DescribeResponse, error) {
	s.exemptCaller(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	return &drillv1.DescribeResponse{
		Node: s.config.Name, InMemory: s.config.InMemory,
		RebootstrapAfterMs: uint32(s.config.RebootstrapAfter.Milliseconds()), Restarts: s.restarts,
	}, nil
}

// exemptCaller keeps faults from affecting the caller's connection.
func (s *Service) exemptCaller(ctx context.Context) {
	if p, ok := peer.FromContext(ctx); ok {
		s.links.Exempt(s.config.Name, p.Addr.String())
	}
}

// Inject implements drillv1.DrillServer.
func (s *Service) Inject(ctx context.Context, req *drillv1.InjectRequest) (*drillv1.InjectResponse, error) {
	if err := validateInject(req); err != nil {
		return nil, err
	}

	s.exemptCaller(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return nil, &leases.UnavailableError{Reason: s.config.Name + " is stopping"}
	}

	s.setFaults(req)
	if s.expiry != nil {
		s.expiry.Stop()
	}
	if !noFaults(req) {
		generation := s.generation
		s.expiry = clock.AfterFunc(s.clock, s.clock.Now().Add(millis(req.GetDurationMs())),
			func() { s.expire(generation) })
	}
	return &drillv1.InjectResponse{}, nil
}

func validateInject(req *drillv1.InjectRequest) error {
	if d := millis(req.GetDurationMs()); !noFaults(req) && (d < MinFault || d > MaxFault) {
		return leases.Invalidf("for", d.String(), "%v to %v", MinFault, MaxFault)
	}
	if n := len(req.GetCut()); n > maxCut {
		return leases.Invalidf("cut", fmt.Sprintf("%d addresses", n), "at most %d addresses", maxCut)
	}

	for _, a := range req.GetCut() {
		if _, _, err := net.SplitHostPort(a); err != nil {
			return leases.Invalidf("cut", fmt.Sprintf("%.80s", a), "host:port")
		}
	}

	fault := ArbiterFault(req.GetArbiter())
	if fault < NoFault || fault > Throttled {
		return leases.Invalidf("arbiter", req.GetArbiter().String(), "an arbiter fault that this version supports")
	}
	return nil
}

// noFaults reports whether req clears all faults.
func noFaults(req *drillv1.InjectRequest) bool {
	return !req.GetIsolate() && len(req.GetCut()) == 0 && req.GetCutStore() == "" &&
		req.GetArbiter() == drillv1.ArbiterFault_ARBITER_FAULT_UNSPECIFIED
}

func millis(ms uint32) time.Duration { return time.Duration(ms) * time.Millisecond }

// setFaults requires mu. A nil request clears the faults.
func (s *Service) setFaults(req *drillv1.InjectRequest) {
	isolated := req.GetIsolate()
	cut := req.GetCut()
	fault := ArbiterFault(req.GetArbiter())
	store := req.GetCutStore()
	if a, ok := s.config.Arbiter.(*Arbiter); ok {
		a.Cut(store)
	}

	var hosts []string
	if isolated {
		hosts = []string{s.config.Name}
	}

	s.generation++
	s.links.Replace(hosts, []string{s.config.Name}, cut)
	s.subject.SetArbiterFault(fault)
	if now := fmt.Sprint(isolated, cut, fault, store); now != s.logged { // do not log renewals
		s.logged = now
		s.log.Warn("DRILL: faults changed", "isolated", isolated, "cut", cut, "arbiter", fault, "store", store)
	}
}

// expire clears the faults unless they have been replaced since the given generation.
func (s *Service) expire(generation int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.generation == generation {
		s.log.Warn("DRILL: faults expired")
		s.setFaults(nil)
	}
}

func (s *Service) clearFaults() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.expiry != nil {
		s.expiry.Stop()
		s.setFaults(nil)
	}
}

// Restart implements drillv1.DrillServer.
func (s *Service) Restart(ctx context.Context, req *drillv1.RestartRequest) (*drillv1.RestartResponse, error) {
	down := millis(req.GetDownMs())
	if down > MaxFault {
		return nil, leases.Invalidf("down", down.String(), "at most %v", MaxFault)
	}

	s.exemptCaller(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.restarting || s.ctx.Err() != nil {
		return nil, &leases.UnavailableError{Reason: s.config.Name + " is restarting or stopping"}
	}

	s.restarting = true
	close(s.replaced)
	s.log.Warn("DRILL: killing and restarting this node", "downtime", down)
	s.running.Go(func() { s.restart(down) })
	return &drillv1.RestartResponse{}, nil
}

// restart kills the node and starts a new one after down. If the start fails, the service fails.
func (s *Service) restart(down time.Duration) {
	if s.wait(responseDelay) != nil {
		return
	}

	s.subject.Kill()
	ended := s.wait(down)
	s.subject.Wait()
	if ended != nil {
		return
	}

	ctx, cancel := context.WithTimeout(s.ctx, startTimeout)
	defer cancel()
	if err := s.subject.Start(ctx); err != nil {
		if s.ctx.Err() == nil {
			s.fail(fmt.Errorf("cannot restart the node after a drill: %w", err))
		}
		return
	}

	s.watch()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.restarting = false
	s.restarts++
}

// wait sleeps for d. It returns an error if the service is closed first.
func (s *Service) wait(d time.Duration) error {
	return clock.Wait(s.ctx, s.clock, s.clock.Now().Add(d))
}

// Handover implements drillv1.DrillServer.
func (s *Service) Handover(ctx context.Context, req *drillv1.HandoverRequest) (*drillv1.HandoverResponse, error) {
	s.exemptCaller(ctx)
	n := s.subject.Node()
	if n == nil {
		return nil, &leases.UnavailableError{Reason: s.config.Name + " is restarting"}
	}
	s.log.Warn("DRILL: starting a handover", "to", req.GetTo())
	c, err := n.Handover(ctx, req.GetTo())
	return &drillv1.HandoverResponse{Epoch: c.Epoch, PauseMs: uint32(c.Took.Milliseconds())}, err
}
