package cli

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// AdminFlags holds the flags of commands that call a local node through its admin socket.
type AdminFlags struct {
	DataDir, Socket  string
	Timeout          time.Duration
	RetryUnavailable bool // also retry while the leader is not serving yet
}

// AdminTimeout is the default --timeout of most admin commands.
const AdminTimeout = 15 * time.Second

func (f *AdminFlags) Register(fs *pflag.FlagSet, timeout time.Duration) {
	fs.StringVar(&f.DataDir, "data-dir", "", "data `directory` of any member on this machine")
	fs.StringVar(&f.Socket, "admin-socket", "", "admin socket `file` (default: "+node.AdminSocketName+" in --data-dir)")
	fs.DurationVar(&f.Timeout, "timeout", timeout, "time limit for the operation")
}

// Run calls the node, and retries until --timeout while the cluster has no leader.
func (f *AdminFlags) Run(ctx context.Context, call func(context.Context, adminv1.AdminClient) error) error {
	if f.Timeout <= 0 {
		return Usagef("invalid --timeout %v: want more than 0s", f.Timeout)
	}
	path := f.Socket
	if path == "" {
		if f.DataDir == "" {
			return Usagef("--data-dir (or %s) is required: pass the data directory of a local node, or use --admin-socket", EnvName("data-dir"))
		}
		path = filepath.Join(f.DataDir, node.AdminSocketName)
	}
	conn, err := transport.NewClientConn("coordd", nil, unixSocket(path))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, f.Timeout)
	defer cancel()
	for pause := MinRetryDelay; ; pause = min(2*pause, MaxRetryDelay) {
		err := call(ctx, adminv1.NewAdminClient(conn))
		late := ctx.Err() != nil
		switch {
		case late && errors.Is(err, leases.ErrUnknownOutcome):
			return Exit(ExitUnavailable, fmt.Errorf("%w: no response within %v; run coordd status before retrying", leases.ErrUnknownOutcome, f.Timeout))
		case errors.Is(err, leases.ErrNoQuorum) || errors.Is(err, leases.ErrNotLeader) || errors.Is(err, leases.ErrUnavailable) && (f.RetryUnavailable || late):
			if !Sleep(ctx, pause) {
				return Exit(ExitUnavailable, fmt.Errorf("%w: %w", err, timeoutError(f.Timeout, "--timeout")))
			}
		default:
			return err
		}
	}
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
		return nil, fmt.Errorf("socket %s does not exist; check --data-dir and that the node is running", string(s))
	case errors.Is(err, syscall.ECONNREFUSED):
		return nil, fmt.Errorf("nothing is listening on %s; start the node", string(s))
	case errors.Is(err, fs.ErrPermission):
		return nil, fmt.Errorf("permission denied for %s; run as the node's user or as root", string(s))
	default:
		return nil, fmt.Errorf("socket %s: %w", string(s), err)
	}
}
