package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/errs"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// AdminFlags holds the flags of admin commands. They call a local member through its admin socket or,
// without one, a remote member over TLS.
type AdminFlags struct {
	Timeout          time.Duration
	RetryUnavailable bool // also retry while the leader is not serving yet
	OneMember        bool // the command acts on the member that it calls

	dataDir, socket string
	addrs           flagset.Addresses
	cluster         IDFlag
	tls             CredentialFlags
}

// AdminTimeout is the default --timeout of most admin commands.
const AdminTimeout = 15 * time.Second

func (f *AdminFlags) Register(fs *pflag.FlagSet, timeout time.Duration) {
	fs.StringVar(&f.dataDir, "data-dir", "", "data `directory` of any member on this machine")
	fs.StringVar(&f.socket, "admin-socket", "", "admin socket `file` (default: "+node.AdminSocketName+" in --data-dir)")
	fs.Var(&f.addrs, "addr", "members to call over TLS, if there is no --data-dir or --admin-socket")
	fs.Var(&f.cluster, clusterFlag, "call only a member of this cluster")
	f.tls.Register(fs)
	fs.DurationVar(&f.Timeout, "timeout", timeout, "time limit for the operation")
}

// HasTarget reports whether the flags name a member.
func (f *AdminFlags) HasTarget() bool {
	return f.isLocal() || len(f.addrs) > 0 && f.tls.CA != ""
}

func (f *AdminFlags) isLocal() bool { return f.dataDir != "" || f.socket != "" }

// dial returns a connection to each member that the flags name.
func (f *AdminFlags) dial() (conns []*grpc.ClientConn, err error) {
	addrs := f.addrs
	network := transport.TCP()
	var tls *transport.TLS
	if f.isLocal() {
		addrs, network = flagset.Addresses{"coordd"},
			unixSocket(cmp.Or(f.socket, filepath.Join(f.dataDir, node.AdminSocketName)))
	} else if tls, err = f.tls.Load(); err != nil {
		return nil, err
	} else if tls == nil || len(addrs) == 0 {
		return nil, Required("data-dir", "for a local member, pass it or --admin-socket; "+
			"for a remote one, pass --addr and an admin's TLS credentials")
	}
	if f.OneMember && len(addrs) > 1 {
		return nil, Usagef("this command acts on one member: pass only its address as --addr")
	}

	for _, addr := range addrs {
		conn, err := transport.NewClientConn(addr, tls, network)
		if err != nil {
			return conns, err
		}
		conns = append(conns, conn)
	}
	return conns, nil
}

// Run calls the first member that it reaches, and retries until --timeout while there is no leader.
func (f *AdminFlags) Run(ctx context.Context, call func(context.Context, adminv1.AdminClient) error) error {
	if f.Timeout <= 0 {
		return Usagef("invalid --timeout %v: want more than 0s", f.Timeout)
	}
	conns, err := f.dial()
	for _, conn := range conns {
		defer conn.Close()
	}
	if err != nil {
		return err
	}
	return f.retry(ctx, conns, call)
}

func (f *AdminFlags) retry(
	ctx context.Context, conns []*grpc.ClientConn, call func(context.Context, adminv1.AdminClient) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, f.Timeout)
	defer cancel()
	var mismatch error // it says more than a member that is down
	onlyMismatches, checkAddrs := true, sync.OnceValue(func() error { return f.checkAddrs(ctx) })
	for tries, pause := 1, MinRetryDelay; ; tries, pause = tries+1, min(2*pause, MaxRetryDelay) {
		conn := firstReady(ctx, conns)
		err := f.verifyCluster(ctx, conn)
		verified := err == nil
		if verified {
			if err := checkAddrs(); err != nil {
				return err
			}
			err = call(ctx, adminv1.NewAdminClient(conn))
		}
		conns = append(conns[1:], conns[0]) // that member may be cut off from the leader
		switch {
		case errors.Is(err, transport.ErrTLS):
			mismatch = errs.Advise(err, "check the certificate, key and CA on both sides")
		case errors.Is(err, leases.ErrWrongCluster):
			mismatch = errs.Errorf(leases.ErrUnavailable, "%v; check the member and --%s", err, clusterFlag)
			err = mismatch
		default:
			onlyMismatches = false
		}
		if onlyMismatches && tries == len(conns) {
			return Exit(ExitUsage, mismatch)
		}
		if mismatch != nil && errors.Is(err, leases.ErrUnavailable) {
			err = mismatch
		}
		late := ctx.Err() != nil
		switch {
		case late && errors.Is(err, leases.ErrUnknownOutcome):
			return Exit(ExitUnavailable, fmt.Errorf("%w: no response within %v; run coordd status before retrying",
				leases.ErrUnknownOutcome, f.Timeout))
		case isTransient(err, f.RetryUnavailable || late || tries < len(conns)),
			!verified && tries < len(conns): // another cluster may deny the status
			if !Sleep(ctx, pause) {
				return Exit(ExitUnavailable, fmt.Errorf("%w: %w", err, timeoutError(f.Timeout, "--timeout")))
			}
		default:
			return err
		}
	}
}

// isTransient reports whether a retry may succeed. unavailable is the answer for leases.ErrUnavailable.
func isTransient(err error, unavailable bool) bool {
	return errors.Is(err, leases.ErrNoQuorum) || errors.Is(err, leases.ErrNotLeader) ||
		unavailable && errors.Is(err, leases.ErrUnavailable)
}

// mayMix reports whether the command could act on whichever of two clusters responds first.
func (f *AdminFlags) mayMix() bool {
	return !f.isLocal() && len(f.addrs) > 1 && f.clusterID().IsZero()
}

// clusterID returns the only cluster to call, or zero.
func (f *AdminFlags) clusterID() leases.ID {
	if f.isLocal() {
		return leases.ID(f.cluster)
	}
	return chosenCluster(f.cluster, f.addrs)
}

// checkAddrs follows the first response. During an outage it would find nothing.
func (f *AdminFlags) checkAddrs(ctx context.Context) error {
	if !f.mayMix() {
		return nil
	}
	conn, err := (&ClientFlags{Addrs: f.addrs, Timeout: f.Timeout, tls: f.tls}).Dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	return CheckAddrs(ctx, conn)
}

// verifyCluster gets a response from a member if its cluster matters, and checks that against --cluster-id.
func (f *AdminFlags) verifyCluster(ctx context.Context, conn *grpc.ClientConn) error {
	want := f.clusterID()
	if want.IsZero() && !f.mayMix() {
		return nil
	}

	resp, err := coorddv1.NewCoorddClient(conn).Status(ctx, &coorddv1.StatusRequest{})
	switch {
	case errors.Is(err, leases.ErrUnknownOutcome): // the command itself was not sent
		return errs.Errorf(leases.ErrUnavailable, "the member did not return its status")
	case err != nil && f.isLocal() && conn.GetState() == connectivity.Ready:
		return Usagef("the member cannot verify --%s (%v); upgrade it, or unset the flag and %s",
			clusterFlag, err, EnvName(clusterFlag))
	case err != nil || want.IsZero():
		return err
	}

	switch got, err := leases.ParseID(resp.GetCluster().GetCluster()); {
	case err != nil || got.IsZero():
		return &leases.UnavailableError{Reason: "the member has not joined a cluster yet"}
	case got != want:
		return &leases.WrongClusterError{Want: want, Got: got}
	}
	return nil
}

// firstReady returns the first of conns that connects within a second, or else the last.
func firstReady(ctx context.Context, conns []*grpc.ClientConn) *grpc.ClientConn {
	for _, conn := range conns[:len(conns)-1] {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		conn.Connect()
		state := conn.GetState()
		for (state == connectivity.Idle || state == connectivity.Connecting) &&
			conn.WaitForStateChange(limited, state) {
			state = conn.GetState()
		}
		cancel()
		if state == connectivity.Ready {
			return conn
		}
	}
	return conns[len(conns)-1]
}

// unixSocket is a transport.Network that always connects to the socket at this path.
type unixSocket string

var _ transport.Network = unixSocket("")

func (s unixSocket) Listen(ctx context.Context, _ string) (net.Listener, error) {
	return new(net.ListenConfig).Listen(ctx, "unix", string(s))
}

func (s unixSocket) Dial(ctx context.Context, _ string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", string(s))
	switch {
	case err == nil:
		return conn, nil
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("socket %s does not exist; check --data-dir and that the member is running", string(s))
	case errors.Is(err, syscall.ECONNREFUSED):
		return nil, fmt.Errorf("nothing is listening on %s; start the member", string(s))
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("permission denied for %s; run as the member's user or as root", string(s))
	default:
		return nil, fmt.Errorf("socket %s: %w", string(s), err)
	}
}
