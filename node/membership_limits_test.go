package node_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"strings"
	"testing"
	"time"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

func peerClient(t *testing.T, address string, tls *transport.TLS) peerv1.PeerClient {
	t.Helper()
	conn, err := transport.NewClientConn(address, tls, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return peerv1.NewPeerClient(conn)
}

// Recording non-members would let the identity file outgrow its size limit.
func TestHelloDoesNotRecordNonMembers(t *testing.T) {
	tier.Require(t, tier.Integration)
	config := threeConfigs(t)[0]
	config.Join, config.DataDir = nil, filepath.Join(t.TempDir(), "data")
	n := start(t, config)
	serving(t, []*node.Node{n})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cluster, nonMember := n.Status().Cluster, peerClient(t, config.Listen, nil)
	hello := func(i int) *peerv1.HelloResponse {
		name := fmt.Sprintf("x%d", i)
		resp, err := nonMember.Hello(ctx, &peerv1.HelloRequest{
			Self: &peerv1.Node{
				Name: name, ServerId: name + ".0123456789abcdef", Address: strings.Repeat("a", 290) + ":7420",
				StartCount: 1, MaxLevel: version.MaxLevel,
			},
			Cluster: cluster[:],
		})
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	for i := range tier.Size(100, 3000) {
		hello(i)
	}
	// The node saves its address book once per election timeout.
	never(t, 2*config.ElectionTimeout, "a non-member was recorded", func() bool { return len(hello(0).GetPeers()) > 0 })
	stop(t, n)
	serving(t, []*node.Node{start(t, config)})
}

// A client certificate is valid for no address, so it can neither change a member's address nor
// join.
func TestClientCannotImpersonateMember(t *testing.T) {
	t.Parallel()
	issue := newCA(t)
	configs := threeConfigs(t)
	var nodes []*node.Node
	for i := range configs {
		configs[i].TLS = issue(configs[i].Name, "127.0.0.1")
		nodes = append(nodes, start(t, configs[i]))
	}
	leader, other, _ := roles(nodes, waitAllVoters(t, nodes...))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cluster, client := nodes[leader].Status().Cluster, peerClient(t, configs[leader].Listen, issue("client"))
	before := member(nodes[leader], configs[other].Name)
	_, err := client.Hello(ctx, &peerv1.HelloRequest{
		Self: &peerv1.Node{
			Name: before.Name, ServerId: before.ServerID, Address: "127.0.0.2:1", StartCount: math.MaxUint64,
		},
		Cluster: cluster[:],
	})
	checkInvalid(t, "hello as a client", err, "not a member certificate")
	if got := member(nodes[leader], before.Name).Address; got != before.Address {
		t.Errorf("the address of %s: got %s, want %s", before.Name, got, before.Address)
	}
	_, err = client.Join(ctx, &peerv1.JoinRequest{
		Self:    &peerv1.Node{Name: "n9", ServerId: "n9.0123456789abcdef", Address: "127.0.0.2:1", StartCount: 1},
		Cluster: cluster[:],
	})
	checkInvalid(t, "join as a client", err, "invalid certificate", "not a member certificate")
	if got := names(nodes[leader].Status().Members); len(got) != 3 {
		t.Errorf("got members %v, want only the original three", got)
	}
}

func TestJoinEnforcesMaxMembers(t *testing.T) {
	n := start(t, node.Config{Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true})
	serving(t, []*node.Node{n})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cluster, nonMember := n.Status().Cluster, peerClient(t, n.Address(), nil)
	var err error
	for i := 0; i <= node.MaxMembers && err == nil; i++ {
		name := fmt.Sprintf("x%d", i)
		_, err = nonMember.Join(ctx, &peerv1.JoinRequest{
			Self: &peerv1.Node{
				Name: name, ServerId: name + ".0123456789abcdef", Address: "127.0.0.1:1", StartCount: 1,
				MaxLevel: version.MaxLevel,
			},
			Cluster: cluster[:],
		})
	}
	if err := wire.FromGRPC(err); !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("got %v, want %v", err, leases.ErrExhausted)
	}
	if got := len(n.Status().Members); got != node.MaxMembers {
		t.Errorf("got %d members, want %d", got, node.MaxMembers)
	}
}
