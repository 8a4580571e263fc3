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

	"github.com/coordd/coordd/internal/drill/links"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
	drillv1 "github.com/coordd/coordd/transport/api/coordd/drill/v1"
)

const (
	// maxCut bounds the addresses that a node is cut off from.
	maxCut = node.MaxMembers
	// answerTime is how long a node that is to be restarted lives on, so that the answer arrives.
	answerTime = 50 * time.Millisecond
	// startTimeout bounds the start of a node's next life.
	startTimeout = 10 * time.Second
)

// Service is a node that takes the calls of coordd drill, in the place of a *node.Node: so
// Start, Done, Err and Close are as there. It is safe for concurrent use.
type Service struct {
	drillv1.UnimplementedDrillServer
	subject *Subject
	links   *links.Network
	config  node.Config
	clock   clock.Clock
	log     *slog.Logger

	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
	running sync.WaitGroup
	fatal   chan struct{}

	mu         sync.Mutex // guards what follows
	err        error      // why fatal is closed
	restarting bool
	restarts   uint32
	faults     int           // how often they were replaced
	told       string        // what they are, in the log
	end        *clock.Timer  // of the faults; nil: there never were any
	left       chan struct{} // closed when the present life is over
}

// NewService returns a Service that does nothing yet. It takes its connections and those
// to its arbiter from config, whose Network is not used. The error joins every problem.
func NewService(config node.Config) (*Service, error) {
	if err := config.Validate(); err != nil {
		return nil, err
	}
	s := &Service{
		links: links.NewSingleHost(), clock: config.Clock, log: config.Log.With("node", config.Name), fatal: make(chan struct{}),
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	config.Drills = s
	s.config = config
	s.subject = New(config, s.links, rand.New(rand.NewPCG(rand.Uint64(), 0)))
	return s, nil
}

// Start begins the node's first life.
func (s *Service) Start(ctx context.Context) error {
	if err := s.subject.Start(ctx); err != nil {
		return err
	}
	s.watch()
	return nil
}

// watch ends the service with the present life, unless Restart or Close ends that.
func (s *Service) watch() {
	n, left := s.subject.Node(), make(chan struct{})
	s.mu.Lock()
	s.left = left
	s.mu.Unlock()
	s.running.Go(func() {
		select {
		case <-n.Done():
			s.fail(n.Err())
		case <-left:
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

// Done is closed when the node cannot go on; Err then tells why.
func (s *Service) Done() <-chan struct{} { return s.fatal }

// Err is nil until Done is closed.
func (s *Service) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// Close mends the node, and closes it.
func (s *Service) Close(ctx context.Context) error {
	s.cancel()
	s.mend()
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
		return fmt.Errorf("what a drill has killed has not ended in time: %w", context.Cause(ctx))
	}
}

// Describe implements drillv1.DrillServer.
func (s *Service) Describe(ctx context.Context, _ *drillv1.DescribeRequest) (*drillv1.DescribeResponse, error) {
	s.spare(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	return &drillv1.DescribeResponse{
		Node: s.config.Name, InMemory: s.config.InMemory, RebootstrapAfterMs: uint32(s.config.RebootstrapAfter.Milliseconds()), Restarts: s.restarts,
	}, nil
}

// spare leaves the caller's connection alone, whatever faults there are.
func (s *Service) spare(ctx context.Context) {
	if p, ok := peer.FromContext(ctx); ok {
		s.links.Exempt(s.config.Name, p.Addr.String())
	}
}

// Inject implements drillv1.DrillServer.
func (s *Service) Inject(ctx context.Context, req *drillv1.InjectRequest) (*drillv1.InjectResponse, error) {
	way, err := wayOf(req)
	if err != nil {
		return nil, err
	}
	s.spare(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ctx.Err() != nil {
		return nil, &leases.UnavailableError{Reason: s.config.Name + " is stopping"}
	}
	s.replace(req.GetIsolate(), req.GetCut(), way)
	if s.end != nil {
		s.end.Stop()
	}
	if !none(req) {
		mine := s.faults
		s.end = clock.AfterFunc(s.clock, s.clock.Now().Add(millis(req.GetDurationMs())), func() { s.lapse(mine) })
	}
	return &drillv1.InjectResponse{}, nil
}

// wayOf is that of the arbiter, once all of a request was found right.
func wayOf(req *drillv1.InjectRequest) (ArbiterFault, error) {
	if d := millis(req.GetDurationMs()); !none(req) && (d < MinFault || d > MaxFault) {
		return 0, &leases.InvalidError{Field: "for", Value: d.String(), Want: fmt.Sprintf("%v to %v", MinFault, MaxFault)}
	}
	if n := len(req.GetCut()); n > maxCut {
		return 0, &leases.InvalidError{Field: "cut", Value: fmt.Sprintf("%d addresses", n), Want: fmt.Sprintf("at most %d addresses", maxCut)}
	}
	for _, a := range req.GetCut() {
		if _, _, err := net.SplitHostPort(a); err != nil {
			return 0, &leases.InvalidError{Field: "cut", Value: fmt.Sprintf("%.80s", a), Want: "host:port"}
		}
	}
	ways := map[drillv1.ArbiterFault]ArbiterFault{drillv1.ArbiterFault_ARBITER_FAULT_UNSPECIFIED: NoFault, drillv1.ArbiterFault_ARBITER_FAULT_CUT: Cut, drillv1.ArbiterFault_ARBITER_FAULT_THROTTLED: Throttled}
	way, ok := ways[req.GetArbiter()]
	if !ok {
		return 0, &leases.InvalidError{Field: "arbiter", Value: req.GetArbiter().String(), Want: "a way that this release knows"}
	}
	return way, nil
}

// none reports whether a request mends the node.
func none(req *drillv1.InjectRequest) bool {
	return !req.GetIsolate() && len(req.GetCut()) == 0 && req.GetArbiter() == drillv1.ArbiterFault_ARBITER_FAULT_UNSPECIFIED
}

func millis(ms uint32) time.Duration { return time.Duration(ms) * time.Millisecond }

// replace is called with mu held.
func (s *Service) replace(silent bool, cut []string, way ArbiterFault) {
	var mute []string
	if silent {
		mute = []string{s.config.Name}
	}
	s.faults++
	s.links.Replace(mute, []string{s.config.Name}, cut)
	s.subject.SetArbiterFault(way)
	if now := fmt.Sprint(silent, cut, way); now != s.told { // and not a renewal
		s.told = now
		s.log.Warn("DRILL: faults", "silent", silent, "cut off from", cut, "arbiter", way)
	}
}

// lapse ends the faults, unless there have been others since.
func (s *Service) lapse(faults int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.faults == faults {
		s.log.Warn("DRILL: the faults have ended by themselves")
		s.replace(false, nil, NoFault)
	}
}

// mend ends all faults.
func (s *Service) mend() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.end != nil {
		s.end.Stop()
		s.replace(false, nil, NoFault)
	}
}

// Restart implements drillv1.DrillServer.
func (s *Service) Restart(ctx context.Context, req *drillv1.RestartRequest) (*drillv1.RestartResponse, error) {
	down := millis(req.GetDownMs())
	if down > MaxFault {
		return nil, &leases.InvalidError{Field: "down", Value: down.String(), Want: fmt.Sprintf("at most %v", MaxFault)}
	}
	s.spare(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.restarting || s.ctx.Err() != nil {
		return nil, &leases.UnavailableError{Reason: s.config.Name + " is being restarted, or stopped"}
	}
	s.restarting = true
	close(s.left)
	s.log.Warn("DRILL: this node is killed, and started again", "down for", down)
	s.running.Go(func() { s.restart(down) })
	return &drillv1.RestartResponse{}, nil
}

// restart ends a life of the node and begins the next, which ends the service if it cannot.
func (s *Service) restart(down time.Duration) {
	if s.wait(answerTime) != nil {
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
			s.fail(fmt.Errorf("not started again after a drill: %w", err))
		}
		return
	}
	s.watch()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.restarting = false
	s.restarts++
}

// wait lets time pass. The error says that the service ends.
func (s *Service) wait(d time.Duration) error {
	return clock.Wait(s.ctx, s.clock, s.clock.Now().Add(d))
}

// Handover implements drillv1.DrillServer.
func (s *Service) Handover(ctx context.Context, req *drillv1.HandoverRequest) (*drillv1.HandoverResponse, error) {
	s.spare(ctx)
	n := s.subject.Node()
	if n == nil {
		return nil, &leases.UnavailableError{Reason: s.config.Name + " is being restarted"}
	}
	s.log.Warn("DRILL: authority is passed on", "to", req.GetTo())
	c, err := n.HandOver(ctx, req.GetTo())
	return &drillv1.HandoverResponse{Epoch: c.Epoch, PauseMs: uint32(c.Took.Milliseconds())}, err
}
