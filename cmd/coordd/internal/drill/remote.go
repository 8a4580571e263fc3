package drill

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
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
	n := &remoteNode{
		name: name, addr: addrs[name], addrs: addrs, clock: c,
		conn: conn, drills: drillv1.NewDrillClient(conn), api: coorddv1.NewCoorddClient(conn),
	}
	ctx, cancel := context.WithCancel(context.Background())
	n.cancel = cancel
	n.running.Go(func() { n.renewFaults(ctx) })
	return n, nil
}

// renewFaults resends the current faults periodically so that they do not expire.
func (n *remoteNode) renewFaults(ctx context.Context) {
	for clock.Wait(ctx, n.clock, n.clock.Now().Add(faultRenewInterval)) == nil {
		n.mu.Lock()
		if n.faults != nil {
			_ = n.sendFaults(ctx, n.faults) // the next renewal still comes before the expiry
		}
		n.mu.Unlock()
	}
}

// sendFaults requires mu.
func (n *remoteNode) sendFaults(ctx context.Context, f *drillv1.InjectRequest) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	_, err := n.drills.Inject(ctx, f, grpc.WaitForReady(true))
	return n.wrapErr(err)
}

// wrapErr adds the node's name and address to err.
func (n *remoteNode) wrapErr(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s at %s: %w", n.name, n.addr, err)
}

// describe verifies the node's name and that it has drills enabled.
func (n *remoteNode) describe(ctx context.Context) (*drillv1.DescribeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	d, err := n.drills.Describe(ctx, &drillv1.DescribeRequest{})
	if err == nil && d.GetNode() != n.name {
		err = leases.Invalidf("node", d.GetNode(), "%s, the member registered at this address", n.name)
	}
	return d, n.wrapErr(err)
}

func (n *remoteNode) address() string { return n.addr }

func (n *remoteNode) status(ctx context.Context) (node.Status, bool) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	r, err := n.api.Status(ctx, &coorddv1.StatusRequest{})
	if err != nil {
		n.conn.ResetConnectBackoff() // reconnect as soon as the node is back
		return node.Status{}, false
	}
	return fromStatus(r.GetCluster()), true
}

func (n *remoteNode) inject(ctx context.Context, f faults) error {
	req := &drillv1.InjectRequest{
		Isolate: f.isolated, Arbiter: drillv1.ArbiterFault(f.arbiter), DurationMs: uint32(faultTTL.Milliseconds()),
		CutStore: f.store,
	}

	for _, name := range f.cut {
		req.Cut = append(req.Cut, n.addrs[name])
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if f.none() && n.faults == nil {
		return nil
	}

	n.faults = req
	if f.none() {
		n.faults = nil
	}
	return n.sendFaults(ctx, req)
}

func (n *remoteNode) kill(ctx context.Context, down time.Duration) error {
	d, err := n.describe(ctx)
	if err != nil {
		return err
	}
	n.restarts = d.GetRestarts()
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	_, err = n.drills.Restart(ctx, &drillv1.RestartRequest{DownMs: uint32(min(down, subject.MaxFault).Milliseconds())})
	return n.wrapErr(err)
}

// start waits until the node has restarted itself.
func (n *remoteNode) start(ctx context.Context) error {
	for {
		d, err := n.describe(ctx)
		if err == nil && d.GetRestarts() > n.restarts {
			return nil
		}
		n.conn.ResetConnectBackoff()
		if clock.Wait(ctx, n.clock, n.clock.Now().Add(remotePollInterval)) != nil {
			return fmt.Errorf("%s did not restart: %w (%w)", n.name, context.Cause(ctx), err)
		}
	}
}

func (n *remoteNode) handOver(ctx context.Context, to string) (node.AuthorityChange, error) {
	r, err := n.drills.Handover(ctx, &drillv1.HandoverRequest{To: to})
	return node.AuthorityChange{Epoch: r.GetEpoch(), Took: millis(r.GetPauseMs())}, n.wrapErr(err)
}

func (n *remoteNode) close() {
	n.cancel()
	n.running.Wait()
	_ = n.conn.Close()
}

// fromStatus converts the status fields that a drill uses.
func fromStatus(c *coorddv1.ClusterStatus) node.Status {
	s := node.Status{
		Node: c.GetNode(), State: c.GetState(), Serving: c.GetServing(), Leader: c.GetLeader(), Term: c.GetTerm(),
	}

	for _, m := range c.GetMembers() {
		s.Members = append(s.Members, node.Member{Name: m.GetName(), Voter: m.GetVoter(), Reachable: m.GetReachable()})
	}
	if a := c.GetAuthority(); a != nil {
		s.Authority = &node.AuthorityStatus{
			Mode: node.Mode(a.GetMode()), Epoch: a.GetEpoch(), GraceDone: a.GetGraceDone(), Owner: a.GetOwner(),
			Sequence: a.GetSequence(), WindowRemaining: time.Duration(a.GetWindowRemainingMs()) * time.Millisecond,
			FailbackWait: a.GetFailbackWait(), Arbiter: fromHealth(a.GetArbiter()),
			StabilityWait: millis(a.GetStabilityWaitMs()),
		}
	}
	return s
}

func fromHealth(p *coorddv1.ArbiterHealth) arbiter.Health {
	h := arbiter.Health{
		Store: p.GetStore(), Reachable: p.GetReachable(), Unused: p.GetUnused(),
		RoundTrip: time.Duration(p.GetRoundTripUs()) * time.Microsecond,
	}
	for _, store := range p.GetStores() {
		h.Stores = append(h.Stores, fromHealth(store))
	}
	return h
}
