// Package server is the serving side of coordd's gRPC API. It exposes a leases.Backend, checkpoints
// and topics to clients, and carries the streams between members. To run a node, use package node.
package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime/debug"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/reflection"

	"github.com/coordd/coordd/internal/rpc/admission"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// maxStreams is per connection. gracefulTimeout is how long Close waits for clients to disconnect.
const (
	maxStreams      = 1024
	gracefulTimeout = time.Second
)

// Config configures a Server. Listener, Sessions, Status, Peer and AcceptRaft are required.
type Config struct {
	Listener net.Listener   // the Server takes ownership
	TLS      *transport.TLS // nil: plaintext
	Log      *slog.Logger   // nil: silent
	// Authorizer checks the calls if TLS is set. The default has no policy.
	Authorizer *Authorizer
	// Sessions serves lease calls. Its Open fails while this node is not serving.
	Sessions leases.Backend
	// Cluster, Members, Recovery and RenewInterval are described in ServiceConfig.
	Cluster       leases.Backend
	Members       func() (all, standbys []string)
	Recovery      func() admission.Recovery
	RenewInterval func(domain string) time.Duration
	// Status serves the Status call. The request is already validated.
	Status func(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error)
	Peer   peerv1.PeerServer
	// Checkpoints, Topics, Runs, Admin and Drill are registered only if they are not nil.
	Checkpoints checkpoints.Backend
	Topics      topics.Backend
	Runs        runs.Backend
	Admin       adminv1.AdminServer
	Drill       drillv1.DrillServer
	Audit       func(runs.JobControl) // see AuditJobs
	// AcceptRaft accepts or rejects a Raft connection. The dialer receives the error's text. It is
	// called concurrently and must not block.
	AcceptRaft func(mux.Hello) error
	// AddressOf returns a member's address, or "" if it is unknown. If it is set, a TLS caller that
	// uses a member's server ID needs a certificate for that address.
	AddressOf  func(serverID string) string
	Limits     Limits
	Health     HealthChecks // served as grpc.health.v1 services
	Reflection bool         // enables gRPC server reflection
}

// Server serves clients, peers and Raft on one port.
type Server struct {
	mux     *mux.Mux
	grpc    *grpc.Server
	service *Service
	log     *slog.Logger

	serving sync.WaitGroup // the goroutine of grpc.Server.Serve
}

// New returns a Server. Call Start to serve.
func New(cfg Config) *Server {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}

	creds := insecure.NewCredentials()
	var tlsConfig *tls.Config
	var authorizer *Authorizer
	if cfg.TLS != nil {
		creds, authorizer = muxCredentials{}, cmp.Or(cfg.Authorizer, NewAuthorizer(nil, cfg.Log))
		tlsConfig = authorizer.ServerTLS(cmp.Or(cfg.TLS.Server, new(tls.Config))) // never plaintext
	}

	peers := peerAuthenticator{plaintext: cfg.TLS == nil, addressOf: cfg.AddressOf}
	s := &Server{
		mux: mux.New(mux.Config{
			Listener: cfg.Listener, TLS: tlsConfig, OptionalCert: authorizer.hasPolicy(), AcceptRaft: cfg.AcceptRaft,
			Log: cfg.Log,
		}),
		service: NewService(ServiceConfig{
			Backend: cfg.Sessions, Cluster: cfg.Cluster, Status: cfg.Status, Members: cfg.Members, Limits: cfg.Limits,
			Recovery: cfg.Recovery, RenewInterval: cfg.RenewInterval, Log: cfg.Log,
		}),
		log: cfg.Log,
		grpc: NewGRPC(cfg.Log, append(authorizer.options(false),
			AuditJobs(cfg.Audit, false),
			grpc.Creds(creds),
			grpc.ChainUnaryInterceptor(peers.unary),
			grpc.ChainStreamInterceptor(peers.stream),
			grpc.ConnectionTimeout(wire.ConnectTimeout),
			grpc.MaxConcurrentStreams(maxStreams),
			grpc.MaxRecvMsgSize(wire.MaxPutRequest),
			grpc.MaxSendMsgSize(wire.MaxCheckpointResponse),
			grpc.ForceServerCodecV2(limitCodec{}),
			grpc.MaxHeaderListSize(wire.MaxHeaders),
			grpc.StaticStreamWindowSize(wire.StreamWindow),
			grpc.StaticConnWindowSize(wire.ConnWindow),
			grpc.KeepaliveParams(keepalive.ServerParameters{Time: wire.ServerPing, Timeout: wire.PingTimeout}),
			grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
				MinTime: wire.MinPingInterval, PermitWithoutStream: true,
			}),
		)...),
	}

	registrar := admittingRegistrar{s.grpc, authorizer}
	coorddv1.RegisterCoorddServer(registrar, s.service)
	if cfg.Checkpoints != nil {
		coorddv1.RegisterCheckpointsServer(registrar, s.service.Checkpoints(cfg.Checkpoints))
	}
	if cfg.Topics != nil {
		coorddv1.RegisterTopicsServer(registrar, s.service.Topics(cfg.Topics))
	}
	if cfg.Runs != nil {
		coorddv1.RegisterRunsServer(registrar, s.service.Runs(cfg.Runs))
	}

	peerv1.RegisterPeerServer(registrar, cfg.Peer)
	if cfg.Admin != nil {
		adminv1.RegisterAdminServer(registrar, cfg.Admin)
	}
	if cfg.Drill != nil {
		drillv1.RegisterDrillServer(registrar, cfg.Drill)
	}

	healthv1.RegisterHealthServer(registrar, newHealth(s.service.closing, cfg.Health))
	if cfg.Reflection {
		reflection.Register(s.grpc)
	}
	return s
}

// Start serves in the background. It must be called at most once, and not after Close.
func (s *Server) Start() {
	s.serving.Go(func() {
		if err := s.grpc.Serve(s.mux.GRPC()); err != nil && !errors.Is(err, grpc.ErrServerStopped) &&
			!errors.Is(err, net.ErrClosed) {
			s.log.Error("gRPC server failed", "err", err)
		}
	})
	s.mux.Start()
}

// Raft returns a listener for accepted Raft connections. Close closes them.
func (s *Server) Raft() net.Listener { return s.mux.Raft() }

// Close closes the listener and the Raft connections. It ends sessions, watches and queued acquires
// with a status that makes clients try another node, then waits for running calls until ctx is
// done. It is idempotent and may be called without Start.
func (s *Server) Close(ctx context.Context) error {
	err := s.mux.Close()
	s.service.stop()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		s.stop(ctx)
		s.serving.Wait()
		s.service.running.Wait()
	}()

	select {
	case <-ended:
		return err
	case <-ctx.Done():
		return errors.Join(err, fmt.Errorf("waiting for calls to finish: %w", context.Cause(ctx)))
	}
}

// stop stops the gRPC server, forcibly if clients do not disconnect in time.
func (s *Server) stop(ctx context.Context) {
	graceful := make(chan struct{})
	go func() {
		defer close(graceful)
		s.grpc.GracefulStop()
	}()

	select {
	case <-graceful:
		return
	case <-time.After(gracefulTimeout):
	case <-ctx.Done():
	}

	s.grpc.Stop()
	<-graceful
}

// NewGRPC returns a gRPC server that encodes errors as coordd statuses, recovers from panics in
// handlers, and waits for its handlers when it stops.
func NewGRPC(log *slog.Logger, opts ...grpc.ServerOption) *grpc.Server {
	return grpc.NewServer(append([]grpc.ServerOption{
		grpc.WaitForHandlers(true),
		grpc.ForceServerCodecV2(wire.Codec{}),
		grpc.UnaryInterceptor(UnaryInterceptor(log)),
		grpc.StreamInterceptor(streamInterceptor(log)),
	}, opts...)...)
}

// UnaryInterceptor encodes handler errors as coordd statuses. It logs panics and returns them as
// internal errors.
func UnaryInterceptor(log *slog.Logger) grpc.UnaryServerInterceptor {
	return func(
		ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
	) (resp any, err error) {
		defer func() {
			if p := recover(); p != nil {
				err = panicError(log, info.FullMethod, p)
			}
			if err != nil {
				resp, err = nil, wire.ToGRPC(err)
			}
		}()
		return handle(ctx, req)
	}
}

// streamInterceptor is UnaryInterceptor for streams.
func streamInterceptor(log *slog.Logger) grpc.StreamServerInterceptor {
	return func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler) (err error) {
		defer func() {
			if p := recover(); p != nil {
				err = panicError(log, info.FullMethod, p)
			}
			err = wire.ToGRPC(err)
		}()
		return handle(srv, stream)
	}
}

// panicError logs the recovered value p and returns the error for the client.
func panicError(log *slog.Logger, method string, p any) error {
	log.Error("a call panicked", "method", method, "panic", p, "stack", string(debug.Stack()))
	return &wire.InternalError{Reason: fmt.Sprintf("%s panicked: %v", method, p)}
}

// muxCredentials exposes the result of the mux's TLS handshake to peer.FromContext.
type muxCredentials struct{}

func (muxCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, ok := conn.(interface{ ConnectionState() tls.ConnectionState })
	if !ok {
		return nil, nil, errors.New("not a TLS connection")
	}
	return admission.PaceCalls(conn), credentials.TLSInfo{
		State:          c.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

func (muxCredentials) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("client handshake not supported")
}

func (muxCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (c muxCredentials) Clone() credentials.TransportCredentials { return c }

func (muxCredentials) OverrideServerName(string) error { return nil }

// limitCodec applies a lower size limit to every request but PutCheckpoint. gRPC itself has only
// one limit per server. It also limits the size of a decoded SessionRequest.
type limitCodec struct{ wire.Codec }

// Unmarshal implements encoding.CodecV2.
func (c limitCodec) Unmarshal(b mem.BufferSlice, v any) error {
	if _, long := v.(*coorddv1.PutCheckpointRequest); !long && b.Len() > wire.MaxRequest {
		return fmt.Errorf("message of %d bytes exceeds the limit of %d", b.Len(), wire.MaxRequest)
	}
	if _, session := v.(*coorddv1.SessionRequest); session && b.Len() > 2*maxEntries {
		if n := countEntries(b.Materialize(), 0); n > maxEntries {
			return fmt.Errorf("message with %d calls and leases exceeds the limit of %d", n, maxEntries)
		}
	}
	return c.Codec.Unmarshal(b, v)
}
