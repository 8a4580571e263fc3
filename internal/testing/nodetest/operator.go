package nodetest

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/history"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

// Operator breaks leases from its own host, using the RPC with which members forward such requests
// to the leader. It is safe for concurrent use.
type Operator struct {
	cluster *Cluster
	host    string
	late    sync.WaitGroup // pending duplicates

	mu    sync.Mutex // guards conns
	conns map[string]*grpc.ClientConn
}

// Operator returns an operator. The cluster closes its connections.
func (c *Cluster) Operator(host string) *Operator {
	o := &Operator{cluster: c, host: host, conns: map[string]*grpc.ClientConn{}}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conns = append(c.conns, o)
	return o
}

// Break sends a break request to a node and records it. If again is not 0, a duplicate goes to the
// serving node after that delay.
func (o *Operator) Break(
	ctx context.Context, node int, h leases.Ref, now bool, again time.Duration,
) (b leases.BreakResult, err error) {
	o.cluster.Logf("%s breaks %v of %s, now %v, by %s", o.host, h.Token, h.Name, now, o.cluster.Host(node))
	err = o.cluster.History.Break(h.Name, h.Token, now, func() error {
		b, err = o.send(ctx, node, h, now)
		if again != 0 {
			o.late.Go(func() { o.sendLater(again, h, now) })
			err = duplicatedError(err)
		}
		return err
	})

	o.cluster.Logf("%s: %+v, %v", o.host, b, err)
	return b, err
}

func (o *Operator) sendLater(after time.Duration, h leases.Ref, now bool) {
	time.Sleep(after)
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	if node, ok := o.cluster.Serving(); ok {
		_, err := o.send(ctx, node, h, now)
		o.cluster.Logf("duplicate break of %v: %v", h.Token, err)
	}
}

// duplicatedError turns a definite failure into an unknown outcome, since the duplicate may
// succeed.
func duplicatedError(err error) error {
	if history.OutcomeOf(err) == history.NoEffect {
		return fmt.Errorf("%w: a duplicate is pending (%w)", leases.ErrUnknownOutcome, err)
	}
	return err
}

func (o *Operator) send(ctx context.Context, node int, h leases.Ref, now bool) (leases.BreakResult, error) {
	conn, err := o.dial(o.cluster.Addr(node))
	if err != nil {
		return leases.BreakResult{}, err
	}
	by := o.cluster.serverID((node + 1) % o.cluster.Size()) // the member to impersonate
	r, err := peerv1.NewPeerClient(conn).Admin(ctx, &peerv1.AdminRequest{
		ForwardedBy: by, Break: &adminv1.BreakRequest{Name: h.Name, Token: uint64(h.Token), Now: now},
	})
	return leases.BreakResult{
		Ended:        r.GetBreak().GetEnded(),
		MaxRemaining: time.Duration(r.GetBreak().GetMaxRemainingMs()) * time.Millisecond,
	}, wire.FromGRPC(err)
}

func (o *Operator) dial(address string) (*grpc.ClientConn, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if conn := o.conns[address]; conn != nil {
		return conn, nil
	}
	conn, err := transport.NewClientConn(address, nil, o.cluster.Net.Host(o.host))
	if err == nil {
		o.conns[address] = conn
	}
	return conn, err
}

// Close waits for pending duplicates and closes the connections.
func (o *Operator) Close() error {
	o.late.Wait()
	o.mu.Lock()
	defer o.mu.Unlock()
	for address, conn := range o.conns {
		_ = conn.Close()
		delete(o.conns, address)
	}
	return nil
}

// serverID reads node i's server ID from its disk.
func (c *Cluster) serverID(i int) string {
	self, _, _ := c.members[i].disk.identity.Load()
	return self.ServerID()
}

// forwardAdmin sends an operator's request to the leader, as node by would forward it.
func (c *Cluster) forwardAdmin(leader, by int, timeout time.Duration, req *peerv1.AdminRequest) error {
	conn, err := transport.NewClientConn(c.Addr(leader), nil, c.Net.Host("operator"))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	req.ForwardedBy = c.serverID(by)
	_, err = peerv1.NewPeerClient(conn).Admin(ctx, req)
	return wire.FromGRPC(err)
}

func (c *Cluster) forwardRemove(leader, by int, name string) error {
	return c.forwardAdmin(leader, by, 10*time.Second, &peerv1.AdminRequest{Remove: &adminv1.RemoveRequest{Name: name}})
}

// transferLeadership lets Raft choose the successor if to is empty.
func (c *Cluster) transferLeadership(leader int, to string) error {
	req := &peerv1.AdminRequest{TransferLeadership: &adminv1.TransferLeadershipRequest{To: to}}
	return c.forwardAdmin(leader, (leader+2)%c.Size(), 5*time.Second, req)
}
