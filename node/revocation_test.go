package node_test

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/pki"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

const allowCerts = "\n  - {subjects: [\"cert:*\"], names: [\"*\"], verbs: [acquire]}"

func TestRevocationEndsStreamsAndResumedSessions(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, allowCerts)
	n, ctx := s.nodes[0], timeout(t)
	stolen, kept := s.cert("stolen"), s.cert("kept")
	watch := func(creds *transport.TLS) coorddv1.Coordd_WatchClient {
		stream := must(coorddv1.NewCoorddClient(s.grpc(creds, n)).Watch(ctx, &coorddv1.WatchRequest{}))
		must(stream.Recv())
		return stream
	}
	// connect returns after the server's first byte, which follows its session ticket.
	connect := func(config *tls.Config, addr string) (*tls.Conn, error) {
		conn, err := tls.Dial("tcp", addr, config)
		if err != nil {
			return nil, err
		}
		t.Cleanup(func() { conn.Close() })
		if addr == n.HTTPAddress() {
			io.WriteString(conn, "GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
		}
		_, err = conn.Read(make([]byte, 1))
		return conn, err
	}
	var afterwards []func()
	for name, creds := range map[string]*transport.TLS{"name": s.cert("job"), "key": stolen, "member": s.member("n9")} {
		stream, body := watch(creds), s.http(creds, n, "GET", "/v1/watch", "").Body
		unused := must(tls.Dial("tcp", n.HTTPAddress(), creds.Client))
		defer unused.Close()
		afterwards = append(afterwards, func() {
			var err error
			for err == nil {
				_, err = stream.Recv()
			}
			if io.Copy(io.Discard, body); ctx.Err() != nil {
				t.Fatalf("revoked by %s: a watch stayed open", name)
			}
			io.WriteString(unused, "GET /v1/status HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
			if got, _ := io.ReadAll(unused); len(got) > 0 {
				t.Errorf("revoked by %s: got %q on an earlier connection", name, got)
			}
		})
		for _, addr := range []string{n.Address(), n.HTTPAddress()} {
			config := creds.Client.Clone()
			config.NextProtos, config.ClientSessionCache = []string{"h2", "http/1.1"}, tls.NewLRUClientSessionCache(1)
			must(connect(config, addr))
			if !must(connect(config, addr)).ConnectionState().DidResume {
				t.Fatal("the session was not resumed")
			}
			afterwards = append(afterwards, func() {
				for _, kind := range []string{"resumed", "new"} {
					_, err := connect(config, addr)
					if alert, ok := errors.AsType[*net.OpError](err); !ok || alert.Op != "remote error" {
						t.Errorf("revoked by %s: got %v for a %s session at %s, want an alert", name, err, kind, addr)
					}
					config.ClientSessionCache = nil
				}
			})
		}
	}
	open := watch(kept)

	key := sha256.Sum256(stolen.Status().Leaf.RawSubjectPublicKeyInfo)
	s.reload(n, "", fmt.Sprintf("%s\nrevoked: [cert:job, member:n9, key:%x]", allowCerts, key))
	for _, check := range afterwards {
		check()
	}
	for _, file := range []string{"/stolen.pem", "/stolen.key"} {
		os.Remove(s.dir + file)
	}
	if _, err := s.dial(s.cert("stolen"), n).Acquire(ctx, "a"); err != nil {
		t.Errorf("the same name with a new key: %v", err)
	}
	if _, err := open.Recv(); err != nil {
		t.Errorf("the watch of another certificate: %v", err)
	}
	_, err := node.New(node.Config{
		Name: "n9", InMemory: true, Listen: "127.0.0.1:0", TLS: s.member("n9"), Policy: s.policies[n],
	})
	if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), "revoke") {
		t.Errorf("a member with a revoked certificate: got %v, want it rejected", err)
	}
}

func TestStatusWarnsOfAMemberThatMissesAStepOfChangingTheCA(t *testing.T) {
	t.Parallel()
	old, next := t.TempDir(), t.TempDir()
	oldCA := must(os.ReadFile(must(pki.CreateCA(old, time.Hour)).Cert))
	nextCA := must(os.ReadFile(must(pki.CreateCA(next, time.Hour)).Cert))

	load := func(name, issuer string, trusted ...[]byte) *transport.TLS {
		caFile := filepath.Join(t.TempDir(), "ca.pem")
		if err := os.WriteFile(caFile, slices.Concat(trusted...), 0o600); err != nil {
			t.Fatal(err)
		}
		files := must(pki.Member(issuer, name, time.Hour, "127.0.0.1"))
		return must(transport.LoadTLS(files.Cert, files.Key, caFile))
	}

	for want, second := range map[string]*transport.TLS{
		"the CAs trusted by n1 differ from those trusted by n2":    load("n2", old, oldCA),
		"the certificates of n1 and of n2 are from different root": load("n2", next, oldCA, nextCA),
	} {
		first := start(t, node.Config{
			Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true, TLS: load("n1", old, oldCA, nextCA),
		})
		serving(t, []*node.Node{first})
		start(t, node.Config{
			Name: "n2", InMemory: true, Listen: "127.0.0.1:0", TLS: second,
			Join: []string{first.Status().Members[0].Address},
		})

		api := coorddv1.NewCoorddClient((&secured{t: t}).grpc(load("admin", old, oldCA), first))
		eventually(t, "status reports that "+want, func() bool {
			r, _ := api.Status(timeout(t), &coorddv1.StatusRequest{Verdict: true})
			return strings.Contains(r.GetVerdict().String(), want)
		})
	}
}

func TestStatusWarnsOfAFollowersCertificateAndPolicy(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, allowCerts)
	follower, api := s.follower(), coorddv1.NewCoorddClient(s.grpc(s.member("admin"), serving(t, s.nodes)))
	name := follower.Status().Node
	await := func(want string, count int) {
		t.Helper()
		eventually(t, "status reports "+want, func() bool {
			r, _ := api.Status(timeout(t), &coorddv1.StatusRequest{Verdict: true})
			return r.GetVerdict().GetHealth() == "HEALTHY" && len(r.Verdict.Problems) == count &&
				strings.Contains(r.Verdict.String(), want)
		})
	}
	await("HEALTHY", 0)
	s.reload(follower, s.issuer.Config("k8s"), allowCerts+"\nrevoked: [cert:stolen]")
	await("the revoked list of", 1)
	s.write(name+".yaml", "invalid")
	if s.policies[follower].Reload() == nil {
		t.Fatal("the policy is valid")
	}
	await(name+" cannot reload the policy", 2)
	must(pki.Member(s.dir, name, time.Minute))
	await("CA of "+name+" expires soon", 3)
	s.reload(follower, "", allowCerts+allowOnly("cert:other", "a"))
	await("differ from those of "+name+", so", 2)
}

func TestStatusNamesAnExpiringClientUntilItsRenewal(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 2, allowCerts)
	leader := serving(t, s.nodes)
	api := coorddv1.NewCoorddClient(s.grpc(s.member("admin"), leader))
	await := func(want bool) {
		t.Helper()
		for _, n := range []*node.Node{s.follower(), leader} {
			eventually(t, "the member's list", func() bool { return (len(n.Status().Expiring) > 0) == want })
		}
		r := must(api.Status(timeout(t), &coorddv1.StatusRequest{Verdict: true}))
		if strings.Contains(fmt.Sprint(r.Verdict.Problems), "at 127.0.0.1 is valid only until") != want {
			t.Fatalf("got %v, want a warning: %t", r.Verdict, want)
		}
	}

	// Certificates are backdated by five minutes, so this one is in its last quarter.
	job := loadFiles(must(pki.Client(s.dir, "job", 90*time.Second)))
	lease := must(s.dial(job, leader).Acquire(timeout(t), "a"))
	await(true)

	must(pki.Client(s.dir, "job", 50*time.Minute))
	await(false)

	before := lease.Deadline()
	eventually(t, "the lease is renewed or lost", func() bool {
		return before.Before(lease.Deadline()) || lease.Err() != nil
	})
	if err := lease.Err(); err != nil {
		t.Errorf("the lease from before the renewal: %v", err)
	}
}

func TestExpiryEndsAClientsConnection(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, allowCerts)
	job := loadFiles(must(pki.Client(s.dir, "job", 8*time.Second)))

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream := must(coorddv1.NewCoorddClient(s.grpc(job, s.nodes[0])).Watch(ctx, &coorddv1.WatchRequest{}))

	var err error
	for err == nil {
		_, err = stream.Recv()
	}
	if ctx.Err() != nil || job.Status().Err == nil {
		t.Errorf("the watch ended with %v, want it to end once the certificate has expired", err)
	}
}

// Otherwise a member without a policy would accept revoked certificates unnoticed.
func TestStatusWarnsOfAMemberWithoutARevokedList(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, allowCerts+"\nrevoked: [cert:stolen]")
	other := start(t, node.Config{
		Name: "n2", InMemory: true, Listen: "127.0.0.1:0", TLS: s.member("n2"),
		Join: []string{s.nodes[0].Status().Members[0].Address},
	})
	api := coorddv1.NewCoorddClient(s.grpc(s.member("admin"), other))
	eventually(t, "status warns", func() bool {
		r, _ := api.Status(timeout(t), &coorddv1.StatusRequest{Verdict: true})
		return strings.Contains(r.GetVerdict().String(), "the revoked list of")
	})
}

// A member that does not respond to probes seems to have failed.
func TestProbesDoNotWaitForCertificateFiles(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, allowCerts)
	peer := peerv1.NewPeerClient(s.grpc(s.member("admin"), s.nodes[0]))
	hello := &peerv1.HelloRequest{Self: &peerv1.Node{Name: "n2", ServerId: "n2.0123", Address: "127.0.0.1:1"}}
	must(peer.Hello(timeout(t), hello))
	file := filepath.Join(s.dir, "n1.pem")
	if err := errors.Join(os.Rename(file, file+".old"), syscall.Mkfifo(file, 0o600)); err != nil {
		t.Fatal(err)
	}
	defer must(os.OpenFile(file, os.O_RDWR, 0)).Close() // reads stall until then
	defer os.Rename(file+".old", file)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if _, err := peer.Hello(ctx, hello); err != nil {
		t.Error(err)
	}
}

// The others dial a follower for Raft, and a leader dials them.
func TestRevokedMemberIsCutOff(t *testing.T) {
	t.Parallel()
	for _, role := range []string{"leader", "follower"} {
		t.Run(role, func(t *testing.T) {
			t.Parallel()
			s := startSecured(t, 3, allowCerts)
			revoked := s.follower()
			if role == "leader" {
				revoked = serving(t, s.nodes)
			}
			var others []*node.Node
			for _, n := range s.nodes {
				eventually(t, "all members vote", func() bool {
					voters := 0
					for _, m := range n.Status().Members {
						if m.Voter {
							voters++
						}
					}
					return voters == 3
				})
			}
			for _, n := range s.nodes {
				if n != revoked {
					others = append(others, n)
					s.reload(n, "", allowCerts+"\nrevoked: [member:"+revoked.Status().Node+"]")
					s.awaitLog(n, "closed the connections of revoked certificates")
				}
			}
			eventually(t, "the revoked member has no leader", func() bool { return revoked.Status().Leader == "" })
			must(s.dial(s.cert("job"), serving(t, others)).Acquire(timeout(t), "a"))
			eventually(t, "status gives the cause", func() bool {
				return slices.ContainsFunc(others[0].Status().Members, func(m node.Member) bool {
					return m.Name == revoked.Status().Node && strings.Contains(m.TLSError, "is revoked")
				})
			})
			s.awaitLog(revoked, "cannot connect to a member")
			if got := revoked.Status(); got.Leases != 0 || got.Leader != "" {
				t.Errorf("the revoked member has %d leases and the leader %q, want neither", got.Leases, got.Leader)
			}
		})
	}
}
