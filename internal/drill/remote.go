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
	// A fault expires after faultTTL unless it is renewed, so nodes recover if the drill crashes.
	faultTTL           = 15 * time.Second
	faultRenewInterval = 5 * time.Second
	rpcTimeout         = 5 * time.Second
	statusTimeout      = time.Second
)

// remoteNode controls a node of a staging cluster through its drill service.
type remoteNode struct {
	name, addr string
	clock      clock.Clock
	conn       *grpc.ClientConn
	drills     drillv1.DrillClient
	api        coorddv1.CoorddClient
	addrs      map[string]string // addresses of all members by name

	restarts uint32 // restart count before the last kill

	mu     sync.Mutex // serializes Inject calls and guards faults
	faults *drillv1.InjectRequest

	running sync.WaitGroup
	cancel  context.CancelFunc
}

func newRemoteNode(name string, addrs map[string]string, tls *transport.TLS, c clock.Clock) (*remoteNode, error) {
	conn, err := transport.NewClientConn(addrs[name], tls, transport.TCP())
	if err != nil {
		return nil, err
	}
	s := &remoteNode{
		name: name, addr: addrs[name], addrs: addrs, clock: c,
		conn: conn, drills: drillv1.NewDrillClient(conn), api: coorddv1.NewCoorddClient(conn),
	}
	ctx, cancel := context.WithCancel(context.Background())
	s.cancel = cancel
	s.running.Go(func() { s.renewFaults(ctx) })
	return s, nil
}

// renewFaults resends the current faults periodically so that they do not expire.
func (s *remoteNode) renewFaults(ctx context.Context) {
	for clock.Wait(ctx, s.clock, s.clock.Now().Add(faultRenewInterval)) == nil {
		s.mu.Lock()
		if s.faults != nil {
			_ = s.sendFaults(ctx, s.faults) // the next renewal still comes before the expiry
		}
		s.mu.Unlock()
	}
}

// sendFaults requires mu.
func (s *remoteNode) sendFaults(ctx context.Context, f *drillv1.InjectRequest) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	_, err := s.drills.Inject(ctx, f, grpc.WaitForReady(true))
	return s.wrapErr(err)
}

// wrapErr adds the node's name and address to err.
func (s *remoteNode) wrapErr(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s at %s: %w", s.name, s.addr, err)
}

// describe verifies the node's name and that it has drills enabled.
func (s *remoteNode) describe(ctx context.Context) (*drillv1.DescribeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	d, err := s.drills.Describe(ctx, &drillv1.DescribeRequest{})
	if err == nil && d.GetNode() != s.name {
		err = &leases.InvalidError{Field: "node", Value: d.GetNode(), Want: s.name + ", the member registered at this address"}
	}
	return d, s.wrapErr(err)
}

func (s *remoteNode) address() string { return s.addr }

func (s *remoteNode) status(ctx context.Context) (node.Status, bool) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	r, err := s.api.Status(ctx, &coorddv1.StatusRequest{})
	if err != nil {
		s.conn.ResetConnectBackoff() // reconnect as soon as the node is back
		return node.Status{}, false
	}
	return fromStatus(r.GetCluster()), true
}

var arbiterFaults = map[subject.ArbiterFault]drillv1.ArbiterFault{subject.NoFault: drillv1.ArbiterFault_ARBITER_FAULT_UNSPECIFIED, subject.Cut: drillv1.ArbiterFault_ARBITER_FAULT_CUT, subject.Throttled: drillv1.ArbiterFault_ARBITER_FAULT_THROTTLED}

func (s *remoteNode) inject(ctx context.Context, f faults) error {
	req := &drillv1.InjectRequest{Isolate: f.isolated, Arbiter: arbiterFaults[f.arbiter], DurationMs: uint32(faultTTL.Milliseconds())}
	for _, name := range f.cut {
		req.Cut = append(req.Cut, s.addrs[name])
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if f.none() && s.faults == nil {
		return nil
	}
	s.faults = req
	if f.none() {
		s.faults = nil
	}
	return s.sendFaults(ctx, req)
}

func (s *remoteNode) kill(ctx context.Context, down time.Duration) error {
	d, err := s.describe(ctx)
	if err != nil {
		return err
	}
	s.restarts = d.GetRestarts()
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	_, err = s.drills.Restart(ctx, &drillv1.RestartRequest{DownMs: uint32(min(down, subject.MaxFault).Milliseconds())})
	return s.wrapErr(err)
}

// start waits until the node has restarted itself.
func (s *remoteNode) start(ctx context.Context) error {
	for {
		d, err := s.describe(ctx)
		if err == nil && d.GetRestarts() > s.restarts {
			return nil
		}
		s.conn.ResetConnectBackoff()
		if clock.Wait(ctx, s.clock, s.clock.Now().Add(remotePollInterval)) != nil {
			return fmt.Errorf("%s did not restart: %w (%w)", s.name, context.Cause(ctx), err)
		}
	}
}

func (s *remoteNode) handOver(ctx context.Context, to string) (node.AuthorityChange, error) {
	r, err := s.drills.Handover(ctx, &drillv1.HandoverRequest{To: to})
	return node.AuthorityChange{Epoch: r.GetEpoch(), Took: time.Duration(r.GetPauseMs()) * time.Millisecond}, s.wrapErr(err)
}

func (s *remoteNode) close() {
	s.cancel()
	s.running.Wait()
	_ = s.conn.Close()
}

// fromStatus converts the status fields that a drill uses.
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
