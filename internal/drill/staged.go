package drill

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	drillv1 "github.com/coordd/coordd/transport/api/coordd/drill/v1"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const (
	// faultTime is for how long a fault lasts when nobody tells the node of it again, as
	// where the drill's process has ended; faultEvery is how often it is told.
	faultTime  = 15 * time.Second
	faultEvery = 5 * time.Second
	// askTime bounds a call that tells a node of something, lookTime one that looks at it.
	askTime  = 5 * time.Second
	lookTime = time.Second
)

// staged is a node of a staging cluster, which does the faults to itself.
type staged struct {
	name, addr string
	clock      clock.Clock
	conn       *grpc.ClientConn
	drills     drillv1.DrillClient
	status     coorddv1.CoorddClient
	addrs      map[string]string // of all nodes, by name

	restarts uint32 // before the last kill

	telling sync.Mutex // held while the node is told of faults; guards what follows
	faults  *drillv1.InjectRequest

	running sync.WaitGroup
	cancel  context.CancelFunc
}

// newStaged connects to a node. addrs has where all of them are.
func newStaged(name string, addrs map[string]string, tls *transport.TLS, c clock.Clock) (*staged, error) {
	conn, err := transport.NewClientConn(addrs[name], tls, transport.TCP())
	if err != nil {
		return nil, err
	}
	s := &staged{
		name: name, addr: addrs[name], addrs: addrs, clock: c,
		conn: conn, drills: drillv1.NewDrillClient(conn), status: coorddv1.NewCoorddClient(conn),
	}
	ctx, cancel := context.WithCancel(context.Background())
	s.cancel = cancel
	s.running.Go(func() { s.remind(ctx) })
	return s, nil
}

// remind tells the node of its faults again and again, so that they last.
func (s *staged) remind(ctx context.Context) {
	for clock.Wait(ctx, s.clock, s.clock.Now().Add(faultEvery)) == nil {
		s.telling.Lock()
		if s.faults != nil {
			_ = s.tell(ctx, s.faults) // there is another time before they end
		}
		s.telling.Unlock()
	}
}

// tell is called with telling held.
func (s *staged) tell(ctx context.Context, f *drillv1.InjectRequest) error {
	ctx, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	_, err := s.drills.Inject(ctx, f, grpc.WaitForReady(true))
	return s.told(err)
}

// told names the node in an error of its.
func (s *staged) told(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s at %s: %w", s.name, s.addr, err)
}

// describe asks the node whether it takes part in drills.
func (s *staged) describe(ctx context.Context) (*drillv1.DescribeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	d, err := s.drills.Describe(ctx, &drillv1.DescribeRequest{})
	if err == nil && d.GetNode() != s.name {
		err = &leases.InvalidError{Field: "node", Value: d.GetNode(), Want: s.name + ", which the cluster has at that address"}
	}
	return d, s.told(err)
}

func (s *staged) address() string { return s.addr }

func (s *staged) look(ctx context.Context) (node.Status, bool) {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	r, err := s.status.Status(ctx, &coorddv1.StatusRequest{})
	if err != nil {
		s.conn.ResetConnectBackoff() // the node may be there again any moment
		return node.Status{}, false
	}
	return fromStatus(r.GetCluster()), true
}

var ways = map[subject.ArbiterFault]drillv1.ArbiterFault{subject.NoFault: drillv1.ArbiterFault_ARBITER_FAULT_UNSPECIFIED, subject.Cut: drillv1.ArbiterFault_ARBITER_FAULT_CUT, subject.Throttled: drillv1.ArbiterFault_ARBITER_FAULT_THROTTLED}

func (s *staged) inject(ctx context.Context, f faults) error {
	req := &drillv1.InjectRequest{Isolate: f.silent, Arbiter: ways[f.arbiter], DurationMs: uint32(faultTime.Milliseconds())}
	for _, name := range f.cut {
		req.Cut = append(req.Cut, s.addrs[name])
	}
	s.telling.Lock()
	defer s.telling.Unlock()
	if f.none() && s.faults == nil {
		return nil
	}
	s.faults = req
	if f.none() {
		s.faults = nil
	}
	return s.tell(ctx, req)
}

func (s *staged) kill(ctx context.Context, down time.Duration) error {
	d, err := s.describe(ctx)
	if err != nil {
		return err
	}
	s.restarts = d.GetRestarts()
	ctx, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	_, err = s.drills.Restart(ctx, &drillv1.RestartRequest{DownMs: uint32(min(down, subject.MaxFault).Milliseconds())})
	return s.told(err)
}

// start waits until the node is there again.
func (s *staged) start(ctx context.Context) error {
	for {
		d, err := s.describe(ctx)
		if err == nil && d.GetRestarts() > s.restarts {
			return nil
		}
		s.conn.ResetConnectBackoff()
		if clock.Wait(ctx, s.clock, s.clock.Now().Add(stagedEvery)) != nil {
			return fmt.Errorf("%s was not started again: %w (%w)", s.name, context.Cause(ctx), err)
		}
	}
}

func (s *staged) handOver(ctx context.Context, to string) (node.AuthorityChange, error) {
	r, err := s.drills.Handover(ctx, &drillv1.HandoverRequest{To: to})
	return node.AuthorityChange{Epoch: r.GetEpoch(), Took: time.Duration(r.GetPauseMs()) * time.Millisecond}, s.told(err)
}

func (s *staged) close() {
	s.cancel()
	s.running.Wait()
	_ = s.conn.Close()
}

// fromStatus is what a node has told of itself, as far as a drill looks at it.
func fromStatus(c *coorddv1.ClusterStatus) node.Status {
	s := node.Status{Node: c.GetNode(), State: c.GetState(), Serving: c.GetServing(), Leader: c.GetLeader(), Term: c.GetTerm()}
	for _, m := range c.GetMembers() {
		s.Members = append(s.Members, node.Member{Name: m.GetName(), Voter: m.GetVoter(), Reachable: m.GetReachable()})
	}
	if a := c.GetAuthority(); a != nil {
		s.Authority = &node.AuthorityStatus{
			Root: authority.Root{
				Mode: authority.Mode(a.GetMode()), Epoch: a.GetEpoch(), GraceDone: a.GetGraceDone(), Owner: authority.Owner{Node: a.GetOwner(), Term: a.GetOwnerTerm()},
			},
			Sequence: a.GetSequence(), WindowRemaining: time.Duration(a.GetWindowRemainingMs()) * time.Millisecond,
		}
	}
	return s
}
