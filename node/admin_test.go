package node_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/pki"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// operator is a client of a node's admin socket.
type operator struct {
	t      *testing.T
	client adminv1.AdminClient
}

func operatorOf(t *testing.T, cfg node.Config) operator {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///coordd", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(cfg.DataDir, node.AdminSocketName))
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return operator{t, adminv1.NewAdminClient(conn)}
}

func (o operator) remove(name string, force bool) (serverID string, err error) {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	resp, err := o.client.Remove(ctx, &adminv1.RemoveRequest{Name: name, Force: force})
	return resp.GetServerId(), wire.FromGRPC(err)
}

func (o operator) transfer(to string) (leader string, err error) {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	resp, err := o.client.TransferLeadership(ctx, &adminv1.TransferLeadershipRequest{To: to})
	return resp.GetLeader(), wire.FromGRPC(err)
}

func (o operator) breakLease(h leases.Ref, now bool) (leases.BreakResult, error) {
	ctx, cancel := context.WithTimeout(o.t.Context(), 20*time.Second)
	defer cancel()
	resp, err := o.client.Break(ctx, &adminv1.BreakRequest{Name: h.Name, Token: uint64(h.Token), Now: now})
	return leases.BreakResult{
		Ended: resp.GetEnded(), MaxRemaining: time.Duration(resp.GetMaxRemainingMs()) * time.Millisecond,
	}, wire.FromGRPC(err)
}

// makeLeader retries a leadership transfer, which can time out on a busy machine.
func (o operator) makeLeader(name string) {
	o.t.Helper()
	eventually(o.t, name+" leads", func() bool {
		leader, err := o.transfer(name)
		if errors.Is(err, leases.ErrInvalid) || err == nil && leader != name {
			o.t.Fatalf("transfer the leadership to %s: got %q, %v", name, leader, err)
		}
		return err == nil
	})
}

// removeDead removes a stopped member as soon as there is a leader, which must not consider it reachable.
func (o operator) removeDead(name string) {
	o.t.Helper()
	eventually(o.t, name+" is removed", func() bool {
		_, err := o.remove(name, false)
		if errors.Is(err, leases.ErrInvalid) {
			o.t.Fatalf("remove %s: %v", name, err)
		}
		return err == nil
	})
}

// checkInvalid checks that err matches ErrInvalid and contains all the messages.
func checkInvalid(t *testing.T, call string, err error, messages ...string) {
	t.Helper()
	if !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("%s: got %v, want %v", call, err, leases.ErrInvalid)
		return
	}
	for _, want := range messages {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %q, want it to contain %q", call, err, want)
		}
	}
}

// roles returns the indexes of the leader and the two followers.
func roles(nodes []*node.Node, leader *node.Node) (first, second, third int) {
	first = slices.Index(nodes, leader)
	return first, (first + 1) % 3, (first + 2) % 3
}

func names(members []node.Member) (names []string) {
	for _, m := range members {
		names = append(names, m.Name)
	}
	slices.Sort(names)
	return names
}

// waitFatal waits for a node's fatal error.
func waitFatal(t *testing.T, n *node.Node) error {
	t.Helper()
	select {
	case <-n.Done():
		return n.Err()
	case <-time.After(30 * time.Second):
		t.Fatalf("%s did not stop within 30 s; state: %s", n.Status().Node, n.Status().State)
		return nil
	}
}

func TestRemoveADeadMember(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, follower, gone := roles(nodes, waitAllVoters(t, nodes...))
	for _, c := range configs {
		info, err := os.Stat(filepath.Join(c.DataDir, node.AdminSocketName))
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode(); got != os.ModeSocket|0o600 {
			t.Errorf("socket mode: got %v, want 0600", got)
		}
	}
	for _, i := range []int{leader, follower} { // direct and forwarded
		o, name := operatorOf(t, configs[i]), configs[gone].Name
		_, err := o.remove(name, false)
		checkInvalid(t, "remove a live member", err, name, configs[gone].Listen, "force")
		_, err = o.remove(configs[leader].Name, true)
		checkInvalid(t, "remove the leader", err, configs[leader].Name, "transfer-leadership first")
		_, err = o.remove("n9", true)
		checkInvalid(t, "remove a non-member", err, "n9", "[n1 n2 n3]")
	}
	stop(t, nodes[gone])
	operatorOf(t, configs[follower]).removeDead(configs[gone].Name)
	if got := names(nodes[leader].Status().Members); len(got) != 2 || slices.Contains(got, configs[gone].Name) {
		t.Errorf("got members %v, want all but %s", got, configs[gone].Name)
	}
	_, err := operatorOf(t, configs[follower]).remove(configs[gone].Name, false)
	checkInvalid(t, "remove a member twice", err, configs[gone].Name)
}

// A removed member stops, even if it was down during the removal. It can rejoin only without its
// data.
func TestRemovedMemberStops(t *testing.T) {
	t.Parallel()
	for _, alive := range []bool{true, false} {
		t.Run(fmt.Sprintf("alive %v", alive), func(t *testing.T) {
			t.Parallel()
			configs := threeConfigs(t)
			var nodes []*node.Node
			for _, c := range configs {
				nodes = append(nodes, start(t, c))
			}
			leader, follower, gone := roles(nodes, waitAllVoters(t, nodes...))
			name := configs[gone].Name
			if alive {
				id, err := operatorOf(t, configs[follower]).remove(name, true)
				if err != nil || !strings.HasPrefix(id, name+".") {
					t.Fatalf("remove %s by force: got %q, %v, want its server ID", name, id, err)
				}
				checkRemoved(t, waitFatal(t, nodes[gone]))
				stop(t, nodes[gone])
			} else {
				stop(t, nodes[gone])
				operatorOf(t, configs[follower]).removeDead(name)
			}
			again := start(t, configs[gone])
			checkRemoved(t, waitFatal(t, again))
			stop(t, again)
			if got := names(nodes[leader].Status().Members); len(got) != 2 {
				t.Errorf("got members %v, want that %s did not come back with its old data", got, name)
			}
			if err := os.RemoveAll(configs[gone].DataDir); err != nil {
				t.Fatal(err)
			}
			nodes[gone] = start(t, configs[gone])
			waitAllVoters(t, nodes...)
		})
	}
}

func checkRemoved(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, node.ErrRemoved) || !strings.Contains(fmt.Sprint(err), "empty the data directory") {
		t.Errorf("got %v, want %v and what to do", err, node.ErrRemoved)
	}
}

func TestRemoveKeepsAQuorum(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, alive, gone := roles(nodes, waitAllVoters(t, nodes...))
	o := operatorOf(t, configs[leader])
	stop(t, nodes[gone])
	eventually(t, "the stopped member is unreachable", func() bool {
		for _, m := range nodes[leader].Status().Members {
			if m.Name == configs[gone].Name {
				return !m.Reachable
			}
		}
		return false
	})
	_, err := o.remove(configs[alive].Name, true)
	checkInvalid(t, "remove a member needed for quorum", err, configs[alive].Name, "1 of the 2 remaining voters")
	if _, err := o.remove(configs[gone].Name, false); err != nil {
		t.Errorf("remove %s: %v", configs[gone].Name, err)
	}
	if _, err := o.remove(configs[alive].Name, true); err != nil {
		t.Errorf("remove the last follower %s: %v", configs[alive].Name, err)
	}
	checkRemoved(t, waitFatal(t, nodes[alive]))
	if got := names(nodes[leader].Status().Members); len(got) != 1 {
		t.Errorf("got members %v, want only the leader", got)
	}
}

func TestTransferLeadership(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	old, follower, to := roles(nodes, waitAllVoters(t, nodes...))
	operatorOf(t, configs[follower]).makeLeader(configs[to].Name) // forwarded
	eventually(t, "the new leader serves", func() bool { return nodes[to].Status().Serving })
	eventually(t, "the leader changes", func() bool {
		before := serving(t, nodes).Status().Node
		leader, err := operatorOf(t, configs[old]).transfer("")
		return err == nil && leader != "" && leader != before
	})
	leader := slices.Index(nodes, waitAllVoters(t, nodes...))
	operatorOf(t, configs[(leader+1)%3]).makeLeader(configs[leader].Name) // already
	_, err := operatorOf(t, configs[(leader+1)%3]).transfer("n9")
	checkInvalid(t, "transfer to a non-member", err, "n9", "[n1 n2 n3]")
	gone := (leader + 2) % 3
	stop(t, nodes[gone])
	eventually(t, "a transfer to the stopped member fails", func() bool {
		_, err = operatorOf(t, configs[leader]).transfer(configs[gone].Name)
		return errors.Is(err, leases.ErrUnavailable) &&
			strings.Contains(err.Error(), configs[gone].Name+" is unreachable")
	})
	serving(t, nodes)
}

// holder is a session and the events it receives.
type holder struct {
	t       *testing.T
	id      leases.ID
	session leases.Session
	events  chan leases.Event
}

func holderOf(t *testing.T, b leases.Backend) *holder {
	t.Helper()
	h := &holder{t: t, id: leases.NewID(), events: make(chan leases.Event, 100)}
	eventually(t, "a session opens", func() (ok bool) {
		var err error
		h.session, err = b.Open(t.Context(), h.id, "", func(e leases.Event) { h.events <- e })
		return err == nil
	})
	t.Cleanup(func() { h.session.Close() })
	return h
}

func (h *holder) acquire(name string, wait time.Duration) (leases.Ref, error) {
	ctx, cancel := context.WithTimeout(h.t.Context(), 30*time.Second)
	defer cancel()
	g, err := h.session.Acquire(ctx,
		leases.AcquireRequest{Name: name, Attempt: leases.NewID(), TTL: leases.MaxTTL, Wait: wait})
	return leases.Ref{Name: name, Token: g.Token}, err
}

// nextEvent waits for an event other than a queue position.
func (h *holder) nextEvent() leases.Event {
	h.t.Helper()
	for {
		select {
		case e := <-h.events:
			if _, queued := e.(leases.Queued); !queued {
				return e
			}
		case <-time.After(20 * time.Second):
			h.t.Fatal("no event received")
		}
	}
}

func (h *holder) renew(held leases.Ref) error {
	h.t.Helper()
	errs, err := h.session.Renew(h.t.Context(), []leases.Ref{held})
	if err != nil {
		h.t.Fatal(err)
	}
	return errs[0]
}

func checkBroken(t *testing.T, what string, err error) {
	t.Helper()
	var gone *leases.NotHeldError
	if !errors.As(err, &gone) || gone.Reason != leases.ReasonBroken {
		t.Errorf("%s: got %v, want ReasonBroken", what, err)
	}
}

// Any member accepts a break. A delayed duplicate does not affect the next holder.
func TestBreakThroughAnyMember(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, follower, _ := roles(nodes, waitAllVoters(t, nodes...))
	directly, forwarded := operatorOf(t, configs[leader]), operatorOf(t, configs[follower])
	for _, breaker := range []operator{directly, forwarded} {
		now := directly
		if breaker == directly {
			now = forwarded
		}
		first, second, third := holderOf(t, nodes[follower]), holderOf(t, nodes[leader]), holderOf(t, nodes[follower])
		held, err := first.acquire("job", 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range []operator{directly, forwarded} {
			_, err = o.breakLease(leases.Ref{Name: "job"}, true)
			checkInvalid(t, "break without a token", err, "token")
			_, err = o.breakLease(leases.Ref{Name: "@job/", Token: 1}, true)
			checkInvalid(t, "break with an invalid name", err, "name")
			for _, h := range []leases.Ref{{Name: "job", Token: held.Token + 1}, {Name: "free", Token: held.Token}} {
				if _, err := o.breakLease(h, true); !errors.Is(err, leases.ErrNotHeld) {
					t.Errorf("break %v: got %v, want %v", h, err, leases.ErrNotHeld)
				}
			}
		}
		if err := first.renew(held); err != nil {
			t.Fatalf("a lease that was not broken: %v", err)
		}
		for range 2 { // idempotent
			b, err := breaker.breakLease(held, false)
			if err != nil || b.Ended || b.MaxRemaining <= 0 || b.MaxRemaining > leases.AddDrift(leases.MaxTTL) {
				t.Errorf("break: got %+v, %v, want a remaining time", b, err)
			}
			if e := first.nextEvent(); e != leases.Event(leases.Breaking{Ref: held}) {
				t.Errorf("got event %+v, want Breaking", e)
			}
		}
		checkBroken(t, "a renewal", first.renew(held))
		if _, err := second.acquire("job", 0); !errors.Is(err, leases.ErrHeld) {
			t.Errorf("a broken lease that was not released: got %v, want %v", err, leases.ErrHeld)
		}
		if err := first.session.Release(t.Context(), held); err != nil {
			t.Errorf("release: %v", err)
		}
		next, err := second.acquire("job", 20*time.Second)
		if err != nil {
			t.Fatal(err)
		}
		for _, immediate := range []bool{false, true} { // late
			if _, err := breaker.breakLease(held, immediate); !errors.Is(err, leases.ErrNotHeld) {
				t.Errorf("a late break: got %v, want %v", err, leases.ErrNotHeld)
			}
		}
		if err := second.renew(next); err != nil {
			t.Errorf("the next holder: %v", err)
		}
		if b, err := now.breakLease(next, true); err != nil || !b.Ended {
			t.Errorf("break now: got %+v, %v, want a free name", b, err)
		}
		if e, ok := second.nextEvent().(leases.Ended); !ok || e.Ref != next {
			t.Errorf("got event %+v, want Ended", e)
		} else {
			checkBroken(t, "the event's error", e.Err)
		}
		checkBroken(t, "a renewal", second.renew(next))
		last, err := third.acquire("job", 0)
		if err != nil || last.Token <= next.Token {
			t.Fatalf("the third: got %v, %v, want a greater token than %v", last, err, next.Token)
		}
		if err := third.session.Release(t.Context(), last); err != nil {
			t.Error(err)
		}
	}
}

func TestBreakFailsWithoutQuorum(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, second, third := roles(nodes, waitAllVoters(t, nodes...))
	held, err := holderOf(t, nodes[leader]).acquire("job", 0)
	if err != nil {
		t.Fatal(err)
	}
	stop(t, nodes[second])
	stop(t, nodes[third])
	for _, immediate := range []bool{false, true} {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		_, err := operatorOf(t, configs[leader]).client.Break(ctx,
			&adminv1.BreakRequest{Name: held.Name, Token: uint64(held.Token), Now: immediate})
		cancel()
		if err := wire.FromGRPC(err); !isIndeterminate(err) {
			t.Errorf("break, now %v: got %v, want an indeterminate error", immediate, err)
		}
	}
}

func TestAdminAPIIsNotServedOverTCP(t *testing.T) {
	t.Parallel()
	n := start(t, node.Config{Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true})
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	if _, err := adminv1.NewAdminClient(conn).Remove(ctx,
		&adminv1.RemoveRequest{Name: "n1"}); status.Code(err) != codes.Unimplemented {
		t.Errorf("remove over TCP: got %v, want %v", err, codes.Unimplemented)
	}
	if _, err := adminv1.NewAdminClient(conn).TransferLeadership(ctx,
		&adminv1.TransferLeadershipRequest{}); status.Code(err) != codes.Unimplemented {
		t.Errorf("transfer over TCP: got %v, want %v", err, codes.Unimplemented)
	}
	if _, err := adminv1.NewAdminClient(conn).Break(ctx,
		&adminv1.BreakRequest{Name: "x", Token: 1}); status.Code(err) != codes.Unimplemented {
		t.Errorf("break over TCP: got %v, want %v", err, codes.Unimplemented)
	}
	if _, err := adminv1.NewAdminClient(conn).RaiseEpoch(ctx,
		&adminv1.RaiseEpochRequest{To: 7}); status.Code(err) != codes.Unimplemented {
		t.Errorf("raise over TCP: got %v, want %v", err, codes.Unimplemented)
	}
}

// Under TLS, a client certificate is not enough to forward an admin request.
func TestOnlyMembersCanForwardAdminRequests(t *testing.T) {
	t.Parallel()
	issue := newCA(t)
	configs := threeConfigs(t)
	var nodes []*node.Node
	for i := range configs {
		configs[i].TLS = issue(configs[i].Name, "127.0.0.1")
		nodes = append(nodes, start(t, configs[i]))
	}
	leader, follower, _ := roles(nodes, waitAllVoters(t, nodes...))
	forwarded := operatorOf(t, configs[follower])
	eventually(t, "the leader handles a forwarded request", func() bool {
		_, err := forwarded.remove("n9", false)
		return errors.Is(err, leases.ErrInvalid) && strings.Contains(err.Error(), "[n1 n2 n3]")
	})
	self := member(nodes[leader], configs[follower].Name).ServerID
	for _, c := range []struct {
		who     string
		tls     *transport.TLS
		by      string
		message string
	}{
		{"a client posing as a member", issue("client"), self, "invalid certificate"},
		{"a member posing as another", issue("n4", "10.0.0.4"), self, "invalid certificate"},
		{"an unknown member", configs[follower].TLS, "n9.0123456789abcdef", "invalid member"},
	} {
		conn, err := transport.NewClientConn(configs[leader].Listen, c.tls, transport.TCP())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		peer := peerv1.NewPeerClient(conn)
		for call, try := range map[string]func() error{
			"remove": func() error {
				_, err := peer.Admin(ctx, &peerv1.AdminRequest{
					ForwardedBy: c.by, Remove: &adminv1.RemoveRequest{Name: configs[follower].Name, Force: true},
				})
				return err
			},
			"transfer": func() error {
				_, err := peer.Admin(ctx,
					&peerv1.AdminRequest{ForwardedBy: c.by, TransferLeadership: &adminv1.TransferLeadershipRequest{}})
				return err
			},
			"break": func() error {
				_, err := peer.Admin(ctx,
					&peerv1.AdminRequest{ForwardedBy: c.by, Break: &adminv1.BreakRequest{Name: "x", Token: 1}})
				return err
			},
			"raise": func() error {
				_, err := peer.Admin(ctx,
					&peerv1.AdminRequest{ForwardedBy: c.by, RaiseEpoch: &adminv1.RaiseEpochRequest{To: 7}})
				return err
			},
		} {
			call += " forwarded by " + c.who
			eventually(t, call+" is rejected", func() bool {
				err := try()
				if err == nil {
					t.Fatalf("%s: got no error", call)
				}
				if !errors.Is(err, leases.ErrInvalid) {
					return false // no leader at the moment
				}
				checkInvalid(t, call, err, c.message)
				return true
			})
		}
	}
}

// newCA returns a function that issues a member certificate, or without hosts a client certificate.
func newCA(t *testing.T) func(name string, hosts ...string) *transport.TLS {
	t.Helper()
	dir := t.TempDir()
	if _, err := pki.CreateCA(dir, time.Hour); err != nil {
		t.Fatal(err)
	}
	return func(name string, hosts ...string) *transport.TLS {
		t.Helper()
		var f pki.Files
		var err error
		if len(hosts) == 0 {
			f, err = pki.Client(dir, name, time.Hour)
		} else {
			f, err = pki.Member(dir, name, time.Hour, hosts...)
		}
		if err != nil {
			t.Fatal(err)
		}
		tls, err := transport.LoadTLS(f.Cert, f.Key, f.CA)
		if err != nil {
			t.Fatal(err)
		}
		return tls
	}
}

func TestEighthMemberWaitsForVoterSlot(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	var addresses []string
	for range node.MaxVoters + 1 {
		addresses = append(addresses, ports.Address(t))
	}
	nodes := map[string]*node.Node{}
	socket := node.Config{DataDir: filepath.Join(t.TempDir(), "data")} // only n1 needs a socket
	for i, a := range addresses {
		c := node.Config{
			Name: fmt.Sprintf("n%d", i+1), InMemory: i > 0, Listen: a, Join: addresses, Bootstrap: true,
			ElectionTimeout: time.Second,
		}
		if i == 0 {
			c.DataDir = socket.DataDir
		}
		nodes[c.Name] = start(t, c)
	}
	var leader, eighth string
	eventually(t, "there are seven voters and one non-voter", func() bool {
		for name, n := range nodes {
			s := n.Status()
			if !s.Serving || len(s.Members) != len(addresses) {
				continue
			}
			voters := 0
			leader = name
			for _, m := range s.Members {
				if m.Voter {
					voters++
				} else {
					eighth = m.Name
				}
			}
			if voters != node.MaxVoters {
				return false
			}
		}
		return leader != "" && eighth != "" &&
			strings.Contains(member(nodes[eighth], eighth).Note, "already has 7 voters")
	})
	o := operatorOf(t, socket)
	_, err := o.transfer(eighth)
	checkInvalid(t, "transfer to a non-voter", err, eighth, "a voter")

	gone := ""
	for name := range nodes {
		if name != leader && name != eighth && name != "n1" {
			gone = name
		}
	}
	stop(t, nodes[gone])
	o.removeDead(gone)
	eventually(t, "the eighth votes", func() bool {
		m := member(nodes[eighth], eighth)
		return m.Voter && m.Note == ""
	})
}

// member returns n's view of the named member.
func member(n *node.Node, name string) node.Member {
	for _, m := range n.Status().Members {
		if m.Name == name {
			return m
		}
	}
	return node.Member{}
}

func TestJoinRejectsNameOfLiveMember(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	var nodes []*node.Node
	for _, c := range configs {
		nodes = append(nodes, start(t, c))
	}
	leader, follower, _ := roles(nodes, waitAllVoters(t, nodes...))
	var newcomers []*node.Node
	for _, i := range []int{leader, follower} {
		second := configs[i]
		second.DataDir, second.Listen = filepath.Join(t.TempDir(), "data"), ports.Address(t)
		n := start(t, second)
		newcomers = append(newcomers, n)
		eventually(t, "the second "+second.Name+" is rejected with the address of the first", func() bool {
			state := n.Status().State
			return strings.Contains(state, "waiting to join") && strings.Contains(state, configs[i].Listen)
		})
	}
	if got := names(nodes[leader].Status().Members); !slices.Equal(got, []string{"n1", "n2", "n3"}) {
		t.Errorf("got members %v, want only the original three", got)
	}
	stop(t, nodes[follower]) // now the name is free
	nodes[follower] = newcomers[1]
	waitAllVoters(t, nodes...)
}

func TestOnlyVoterCannotTransferLeadership(t *testing.T) {
	t.Parallel()
	c := node.Config{Name: "n1", DataDir: filepath.Join(t.TempDir(), "data"), Listen: ports.Address(t), Bootstrap: true}
	n := start(t, c)
	serving(t, []*node.Node{n})
	if _, err := operatorOf(t, c).transfer(""); !errors.Is(err, leases.ErrUnavailable) ||
		!strings.Contains(err.Error(), "only voter") {
		t.Errorf("got %v, want an error about the only voter", err)
	}
	if !n.Status().Serving {
		t.Error("the node stopped serving")
	}
}
