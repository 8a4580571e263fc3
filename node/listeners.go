package node

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/coordd/coordd/internal/rpc/admission"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// listeners holds the node's servers. They are set by open.
type listeners struct {
	*env
	local      *localMember
	links      *linkChecker
	backend    *localBackend
	router     *router
	syncer     *statesync.Syncer
	runs       *runstore.Store
	journal    *journal
	health     *healthChecker
	reporter   *reporter
	admin      *adminServer
	peers      *peerServer
	authorizer *server.Authorizer

	server      *server.Server  // for clients and members
	service     *server.Service // backs the HTTP gateway
	gateways    []*gateway.Server
	handler     statusHandler
	httpAddress string
	socket      *grpc.Server // the admin socket; nil if disabled
}

// maxConnections returns the number of connections that fit in half of the open files, and in memory.
// Unauthenticated ones may use the other half.
func maxConnections() int {
	limit := min(admission.MaxConnections, debug.SetMemoryLimit(-1)/admission.ConnectionMemory)
	var files syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files) == nil {
		limit = min(limit, int64(files.Cur/2))
	}
	return int(max(limit, admission.MinConnections))
}

// open starts all listeners.
func (ls *listeners) open(ctx context.Context) error {
	if ls.cfg.Policy != nil {
		ls.loops.Go(ls.enforceRevocations)
	}
	if ls.cfg.CPUs > 0 {
		ls.loops.Go(func() { ls.cpus.Run(ls.ctx) })
	}
	if err := ls.listen(ctx); err != nil {
		return err
	}
	if err := ls.listenAdmin(); err != nil {
		return err
	}
	return ls.listenHTTP(ctx)
}

// enforceRevocations closes the connections that each reload of the policy revokes.
func (ls *listeners) enforceRevocations() {
	for {
		reloaded := ls.cfg.policy().Reloaded()
		if closed := ls.gate.CloseRevoked(); closed > 0 {
			ls.log.Warn("closed the connections of revoked certificates", "connections", closed)
		}
		select {
		case <-reloaded:
		case <-ls.ctx.Done():
			return
		}
	}
}

// gatedNetwork applies revocations and the reconnect ticket to the connections that the node opens.
type gatedNetwork struct {
	transport.Network
	gate *admission.Gate
}

func (n gatedNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return n.gate.Dialed(conn), nil
}

const (
	// maxDrainTime is enough for 2,000 clients. The stop timeouts of the unit and the chart depend on it.
	maxDrainTime = 20 * time.Second
	// handoverReserve is what a drain leaves for the rest of Close.
	handoverReserve = 8 * time.Second
)

// drainTime returns how long a drain takes without a deadline. Plaintext connections are cheap to replace.
func (ls *listeners) drainTime(clients admission.ClientSet) time.Duration {
	if ls.cfg.TLS == nil {
		return 0
	}

	return min(clients.DrainTime(), maxDrainTime)
}

// drain disconnects many TLS clients gradually, while the node still serves.
func (ls *listeners) drain(ctx context.Context, clients admission.ClientSet) {
	period := limitDrainTime(ctx, ls.drainTime(clients))
	if period <= 0 {
		return
	}

	ls.log.Info("draining clients", "clients", clients.Len(), "duration", period.Round(time.Millisecond))
	clients.Drain(ctx, period)
}

// limitDrainTime shortens period so that ctx keeps handoverReserve, or half of its time if that is less.
func limitDrainTime(ctx context.Context, period time.Duration) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return period
	}

	left := time.Until(deadline)
	reserved := min(handoverReserve, left/2)

	return min(period, left-reserved)
}

// closeService must run first, because it needs a running node to withdraw abandoned acquires.
func (ls *listeners) closeService(ctx context.Context) error {
	if ls.service == nil {
		return nil
	}
	return ls.service.Close(ctx)
}

// closeOperatorListeners closes the HTTP servers and the admin socket.
func (ls *listeners) closeOperatorListeners(ctx context.Context) (err error) {
	err = ls.handler.close(ctx)
	for _, g := range ls.gateways {
		err = errors.Join(err, g.Close(ctx))
	}
	if ls.socket != nil {
		var stopping sync.WaitGroup
		stopping.Go(ls.socket.Stop)
		err = errors.Join(err, await.Group(ctx, &stopping, "admin requests"))
	}
	return err
}

func (ls *listeners) listen(ctx context.Context) error {
	listener, err := ls.cfg.Network.Listen(ctx, ls.cfg.Listen)
	if err != nil {
		return fmt.Errorf("listen on %s: %w", ls.cfg.Listen, err)
	}
	if ls.cfg.Advertise == "" {
		ls.cfg.Advertise = listener.Addr().String()
		if err := ls.cfg.validateAdvertise(); err != nil { // Listen may have been a name
			return errors.Join(err, listener.Close())
		}
	}

	config := server.Config{
		Listener:      ls.gate.Listener(listener),
		TLS:           ls.cfg.TLS,
		Authorizer:    ls.authorizer,
		Log:           ls.log,
		Sessions:      ls.backend,
		Cluster:       ls.router,
		Checkpoints:   ls.syncer.Checkpoints(),
		Topics:        ls.syncer.Topics(),
		Runs:          ls.runs,
		Audit:         ls.journal.recordControl,
		Status:        ls.reporter.serveStatus,
		Health:        ls.health.checks(),
		Reflection:    ls.cfg.Reflection,
		Drill:         ls.drills(),
		Peer:          ls.peers,
		AcceptRaft:    ls.links.acceptRaft,
		AddressOf:     ls.local.addressOf,
		Members:       ls.reporter.memberAddresses,
		Recovery:      ls.router.recovery,
		RenewInterval: ls.backend.renewals.remoteInterval,
		Limits:        server.Limits{Sessions: ls.gate.Total},
	}
	if ls.cfg.TLS != nil {
		config.Admin = ls.admin
	}

	ls.server = server.New(config)
	ls.server.Start()
	return nil
}

// AdminSocketName is the default name of the admin Unix socket in the data directory. The socket
// has mode 0600, because anyone who can open it can remove any member.
const AdminSocketName = "admin.sock"

// listenAdmin opens the admin socket. This process has locked the data directory, so an existing
// socket is stale.
func (ls *listeners) listenAdmin() error {
	path := ls.cfg.AdminSocket
	if path == "" {
		return nil
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("admin socket: %w", err)
	}

	listener, err := (&net.ListenConfig{}).Listen(ls.ctx, "unix", path)
	if err != nil {
		return fmt.Errorf("admin socket: %w (the path must not exceed 107 bytes)", err)
	}
	if err := os.Chmod(path, 0o600); err != nil {
		return errors.Join(fmt.Errorf("admin socket: %w", err), listener.Close())
	}

	ls.socket = server.NewGRPC(ls.log,
		grpc.MaxRecvMsgSize(1<<16),
		grpc.ChainUnaryInterceptor(func(
			ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
		) (any, error) {
			resp, err := handle(ctx, req)
			if info.FullMethod != coorddv1.Coordd_Status_FullMethodName {
				server.LogAdmin(ls.log, "socket", path, info.FullMethod, req, err)
			}
			return resp, err
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)

	adminv1.RegisterAdminServer(ls.socket, ls.admin)
	coorddv1.RegisterCoorddServer(ls.socket, clusterIDServer{local: ls.local})
	ls.loops.Go(func() {
		if err := ls.socket.Serve(listener); err != nil && ls.ctx.Err() == nil {
			ls.log.Error("admin socket failed", "err", err)
		}
	})
	return nil
}

// clusterIDServer lets an admin command verify the cluster. Its status has only the ID.
type clusterIDServer struct {
	coorddv1.UnimplementedCoorddServer
	local *localMember
}

func (s clusterIDServer) Status(context.Context, *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	return &coorddv1.StatusResponse{Cluster: &coorddv1.ClusterStatus{Cluster: s.local.identity().Cluster.String()}}, nil
}

func (ls *listeners) drills() drillv1.DrillServer {
	if ls.cfg.hooks.Drills != nil {
		return ls.cfg.hooks.Drills
	}
	return noDrills{node: ls.cfg.Name}
}

// listenHTTP starts the configured HTTP servers. The JSON API forwards lease requests to the leader.
func (ls *listeners) listenHTTP(ctx context.Context) (err error) {
	ls.service = server.NewService(server.ServiceConfig{
		Backend: admission.Queued(ls.router, ls.router.recovery), TryRenew: ls.router.tryRenew,
		Status: ls.reporter.statusAnywhere, RenewInterval: ls.backend.renewals.remoteInterval, Log: ls.log,
	})

	ls.handler.enable(ls.withMonitoring(gateway.Config{Cluster: ls.service, Runs: ls.service.Runs(ls.runs)}))

	if ls.cfg.MetricsListen != "" {
		if _, err := ls.startGateway(ctx, ls.cfg.MetricsListen, gateway.Config{MonitorOnly: true}); err != nil {
			return err
		}
	}
	if ls.cfg.HTTP == "" {
		return nil
	}

	config := gateway.Config{
		Cluster: ls.service, Checkpoints: ls.service.Checkpoints(ls.syncer.Checkpoints()),
		Topics: ls.service.Topics(ls.syncer.Topics()), Runs: ls.service.Runs(ls.runs), Member: ls.cfg.Name,
		ClusterID: func() leases.ID { return ls.local.identity().Cluster }, Audit: ls.journal.recordControl,
	}
	if ls.cfg.TLS != nil {
		config.TLS = cmp.Or(ls.cfg.TLS.Server, new(tls.Config))
		config.Authorizer = ls.authorizer // never plaintext
	}

	ls.httpAddress, err = ls.startGateway(ctx, ls.cfg.HTTP, config)
	return err
}

// withMonitoring adds the log, the health checks and the metrics to config.
func (ls *listeners) withMonitoring(config gateway.Config) gateway.Config {
	config.Log = ls.log
	config.Ready, config.Health = ls.health.ready, ls.health.checks()

	if g, ok := ls.cfg.Metrics.(prometheus.Gatherer); ok {
		config.Metrics = metricsHandler(g)
	}

	return config
}

// startGateway serves config with monitoring, and returns the bound address.
func (ls *listeners) startGateway(ctx context.Context, address string, config gateway.Config) (string, error) {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err != nil {
		return "", fmt.Errorf("listen for HTTP on %s: %w", address, err)
	}
	config.Listener = ls.gate.Listener(listener)
	server, err := gateway.New(ls.withMonitoring(config))
	if err != nil {
		return "", errors.Join(err, listener.Close())
	}
	ls.gateways = append(ls.gateways, server)
	server.Start()
	return listener.Addr().String(), nil
}
