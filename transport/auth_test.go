package transport_test

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	reflectionv1 "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

func withUsages(usages ...x509.ExtKeyUsage) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.ExtKeyUsage = usages }
}

func withoutURIs(c *x509.Certificate) { c.URIs = nil }

// registeredMethods lists a server's methods by reflection.
func registeredMethods(t *testing.T, conn *grpc.ClientConn) (methods []string) {
	t.Helper()
	stream, err := reflectionv1.NewServerReflectionClient(conn).ServerReflectionInfo(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	stream.Send(&reflectionv1.ServerReflectionRequest{
		MessageRequest: &reflectionv1.ServerReflectionRequest_ListServices{},
	})
	resp, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	for _, service := range resp.GetListServicesResponse().GetService() {
		d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(service.Name))
		if err != nil {
			t.Fatal(err)
		}
		all := d.(protoreflect.ServiceDescriptor).Methods()
		for i := range all.Len() {
			methods = append(methods, fmt.Sprintf("/%s/%s", service.Name, all.Get(i).Name()))
		}
	}
	return methods
}

// denied sends one message to a method and reports whether the certificate was rejected.
func denied(t *testing.T, conn *grpc.ClientConn, method string, msg any) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method,
		grpc.WaitForReady(true))
	if err != nil {
		t.Fatal(err)
	}
	stream.SendMsg(msg)
	stream.CloseSend()
	err = wire.FromGRPC(stream.RecvMsg(new(emptypb.Empty)))
	return errors.Is(err, leases.ErrDenied)
}

func TestOnlyMemberCertificatesReachRaftAndInternalMethods(t *testing.T) {
	ca, clientCA := newTestCA(t), newTestCA(t)
	clientCA.cert.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	restricted, err := x509.ParseCertificate(clientCA.sign(clientCA.cert, clientCA.key))
	if err != nil {
		t.Fatal(err)
	}
	clientCA.caFile = ca.caFile
	own := ca.load("n1")
	own.Server.ClientCAs.AddCert(restricted)
	n := serve(t, &backend{}, withTLS(own), func(cfg *server.Config) {
		// Only the authentication matters here, so the handlers may fail.
		cfg.Cluster = struct{ leases.Backend }{}
		cfg.Sessions, cfg.Checkpoints, cfg.Topics = cfg.Cluster, struct{ checkpoints.Backend }{},
			struct{ topics.Backend }{}
		cfg.Drill, cfg.Reflection = drillv1.UnimplementedDrillServer{}, true
	})
	methods := registeredMethods(t, clientConn(t, n.addr, own))
	if len(methods) < 30 {
		t.Fatalf("got only the methods %v", methods)
	}
	for name, cert := range map[string]*transport.TLS{
		"member":         ca.load("n2"),
		"clientAuth":     ca.load("c1", withUsages(x509.ExtKeyUsageClientAuth)),
		"no usage":       ca.load("c2", withUsages()),
		"any usage":      ca.load("c3", withUsages(x509.ExtKeyUsageAny)),
		"no host":        ca.load("c4", func(c *x509.Certificate) { c.IPAddresses = nil }),
		"web server":     ca.load("c6", withoutURIs),
		"another URI":    ca.load("c7", func(c *x509.Certificate) { c.URIs[0].Host += ".example.com" }),
		"client-only CA": clientCA.load("c5"),
	} {
		conn, client := clientConn(t, n.addr, cert), name != "member"
		for _, method := range methods {
			public := strings.HasPrefix(method, "/coordd.v1.") || strings.HasPrefix(method, "/grpc.")
			if got, want := denied(t, conn, method, new(emptypb.Empty)), client && !public; got != want {
				t.Errorf("%s: %s denied: %v, want %v", name, method, got, want)
			}
		}
		if client {
			_, err := mux.DialRaft(t.Context(), transport.TCP().Dial, n.addr, cert.Client,
				mux.Hello{To: "n1", From: "n2"})
			if rejected, ok := errors.AsType[*mux.RejectedError](err); !ok ||
				!strings.Contains(rejected.Reason, "not a member certificate") {
				t.Errorf("%s: DialRaft: got %v, want a rejected certificate", name, err)
			}
		}
	}
}

// readingPeer reads one frame of each stream.
type readingPeer struct{ peerv1.UnimplementedPeerServer }

func (readingPeer) Stream(s peerv1.Peer_StreamServer) error {
	_, err := s.Recv()
	return err
}

func TestCertificateMustMatchTheNamedSender(t *testing.T) {
	ca := newTestCA(t)
	addresses := map[string]string{"n2": "127.0.0.1:7420", "n3": "10.0.0.3:7420", "n4": "malformed"}
	n := serve(t, &backend{}, withTLS(ca.load("n1")), func(cfg *server.Config) {
		cfg.Peer, cfg.AddressOf = readingPeer{}, func(id string) string { return addresses[id] }
	})
	conn := clientConn(t, n.addr, ca.load("n2"))
	for id, address := range addresses {
		for method, msg := range map[string]any{
			"Hello": &peerv1.HelloRequest{Self: &peerv1.Node{Address: address}},
			"Join":  &peerv1.JoinRequest{Self: &peerv1.Node{Address: address}},
			"Admin": &peerv1.AdminRequest{ForwardedBy: id},
			"Stream": &peerv1.StreamFrame{
				Frame: &peerv1.StreamFrame_Handshake{Handshake: &peerv1.StreamHandshake{From: id}},
			},
		} {
			if got, want := denied(t, conn, "/coordd.peer.v1.Peer/"+method, msg), id != "n2"; got != want {
				t.Errorf("%s as %s denied: %v, want %v", method, id, got, want)
			}
		}
	}
}

func TestClientCertificateCannotPoseAsServer(t *testing.T) {
	ca := newTestCA(t)
	for _, usages := range [][]x509.ExtKeyUsage{nil, {x509.ExtKeyUsageAny}} {
		n := serve(t, &backend{}, withTLS(ca.load("client", withUsages(usages...))))
		_, err := mux.Dial(t.Context(), transport.TCP().Dial, n.addr, ca.load("n1").Client, mux.ProtoGRPC)
		if err == nil || !strings.Contains(err.Error(), "serverAuth") {
			t.Errorf("usages %v: got %v, want an error about serverAuth", usages, err)
		}
	}
}

func TestCheckMemberNamesWhatIsMissing(t *testing.T) {
	ca := newTestCA(t)
	for want, err := range map[string]error{
		"<nil>":                         ca.load("a").CheckMember("127.0.0.1"),
		"not 10.0.0.1":                  ca.load("b").CheckMember("10.0.0.1"),
		"lacks the URI coordd://member": ca.load("e", withoutURIs).CheckMember(""),
		"lacks the extended key usage serverAuth": ca.load("c", withUsages(x509.ExtKeyUsageClientAuth)).CheckMember(""),
		"lacks the extended key usage clientAuth": ca.load("d", withUsages(x509.ExtKeyUsageServerAuth)).CheckMember(""),
	} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestClientReturnsToItsMemberAfterPolicyChange(t *testing.T) {
	ca, file := newTestCA(t), filepath.Join(t.TempDir(), "policy.yaml")
	write := func(verbs string) {
		if err := os.WriteFile(file, []byte(`rules: [{subjects: ["cert:c"], names: ["*"], verbs: [`+verbs+`]}]`),
			0o600); err != nil {
			t.Fatal(err)
		}
	}
	write("acquire")
	policy, err := auth.LoadPolicy(file)
	if err != nil {
		t.Fatal(err)
	}
	withPolicy := func(cfg *server.Config) { cfg.Authorizer = server.NewAuthorizer(policy, cfg.Log) }
	other := &backend{watch: sendBatches(nil, at(1))}
	c := dial(t, transport.DialConfig{
		Addrs: []string{
			serve(t, &backend{}, withTLS(ca.load("n1")), withPolicy).addr,
			serve(t, other, withTLS(ca.load("n2")), withPolicy).addr,
		},
		TLS: ca.load("c", withUsages(x509.ExtKeyUsageClientAuth)),
	})
	ctx := timeout(t, 20*time.Second)
	for _, verbs := range []string{"acquire, publish", "acquire"} {
		s, err := c.Open(ctx, leases.NewID(), "", nil)
		if err != nil || len(other.opened()) > 0 {
			t.Fatalf("got %v and %d sessions at n2, want a session at n1", err, len(other.opened()))
		}
		err = c.Watch(ctx, "", leases.Position{}, func(leases.Batch) error { write(verbs); return policy.Reload() })
		if !strings.Contains(fmt.Sprint(err), "permissions have changed") {
			t.Fatalf("got %v, want the policy to end a watch at n1", err)
		}
		within(t, "the session ends", s.Done())
	}
}
