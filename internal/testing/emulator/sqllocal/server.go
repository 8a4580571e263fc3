package sqllocal

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/coordd/coordd/internal/testing/emulator/localstore"
)

func startPostgres() (*localstore.Process, error) {
	const dirs = "/usr/lib/postgresql/*/bin"
	initdb, err1 := localstore.LookPath("initdb", dirs)
	postgres, err2 := localstore.LookPath("postgres", dirs)
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	return start("postgres", func(dir string, cred *syscall.Credential) error {
		return localstore.Run(command(cred, dir, initdb, "-D", "data", "-U", "test", "-A", "trust", "-E", "UTF8",
			"--locale=C", "--no-sync", "--no-instructions"))
	}, func(dir string, cred *syscall.Credential, port int) localstore.Program {
		cmd := command(cred, dir, postgres, "-D", "data", "-p", strconv.Itoa(port), "-k", dir,
			"-c", "listen_addresses=127.0.0.1", "-c", "fsync=off", "-c", "full_page_writes=off",
			"-c", "shared_buffers=32MB", "-c", "max_connections="+strconv.Itoa(maxConnections))
		// The children leave the process group, but SIGQUIT makes the server kill them.
		return localstore.Program{Command: cmd, Ready: readyProbe(port, startup, 'R'), Quit: syscall.SIGQUIT}
	})
}

func startMariaDB() (*localstore.Process, error) {
	install, err1 := localstore.LookPath("mariadb-install-db")
	mariadbd, err2 := localstore.LookPath("mariadbd", "/usr/sbin", "/usr/libexec")
	_, err3 := localstore.LookPath("my_print_defaults") // used by the installer
	if err := errors.Join(err1, err2, err3); err != nil {
		return nil, err
	}
	return start("mysql", func(dir string, cred *syscall.Credential) error {
		// The "normal" method lets any system user log in as root without a password.
		if err := localstore.Run(command(cred, dir, install, "--no-defaults", "--datadir="+filepath.Join(dir, "data"),
			"--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve")); err != nil {
			return err
		}
		return localstore.Run(command(cred, dir, "mkdir", "data/test")) // creates database "test"
	}, func(dir string, cred *syscall.Credential, port int) localstore.Program {
		cmd := command(cred, dir, mariadbd, "--no-defaults", "--datadir="+filepath.Join(dir, "data"),
			"--socket="+filepath.Join(dir, "s"), "--pid-file="+filepath.Join(dir, "pid"),
			"--bind-address=127.0.0.1", "--port="+strconv.Itoa(port), "--skip-name-resolve",
			"--innodb-flush-log-at-trx-commit=0", "--innodb-buffer-pool-size=32M", "--innodb-log-file-size=16M",
			"--max-connections="+strconv.Itoa(maxConnections))
		return localstore.Program{Command: cmd, Ready: readyProbe(port, "", 0)}
	})
}

// start initializes a temporary directory with prepare and runs the server in it. Stop removes it.
func start(
	name string, prepare func(dir string, cred *syscall.Credential) error,
	serve func(dir string, cred *syscall.Credential, port int) localstore.Program,
) (*localstore.Process, error) {
	cred, err := account(name)
	if err != nil {
		return nil, err
	}

	// os.TempDir may be inaccessible to the account, or too long for a 107-byte socket path.
	dir, err := os.MkdirTemp("/tmp", "coordd-db-")
	if err != nil {
		return nil, err
	}
	if cred != nil {
		err = os.Chown(dir, int(cred.Uid), int(cred.Gid))
	}
	if err == nil {
		err = prepare(dir, cred)
	}

	var p *localstore.Process
	if err == nil {
		p, err = localstore.LaunchAt(func(port int) localstore.Program { return serve(dir, cred, port) })
	}
	if err != nil {
		os.RemoveAll(dir)
		return nil, err
	}

	p.OnStop = func() { os.RemoveAll(dir) }
	return p, nil
}

// account returns the user to run a server as, or nil for the current user. The servers do not run
// as root and need an existing account.
func account(name string) (*syscall.Credential, error) {
	if os.Geteuid() != 0 {
		return nil, nil
	}
	for _, n := range []string{name, "nobody"} {
		if u, err := user.Lookup(n); err == nil {
			uid, err1 := strconv.ParseUint(u.Uid, 10, 32)
			gid, err2 := strconv.ParseUint(u.Gid, 10, 32)
			return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, errors.Join(err1, err2)
		}
	}
	return nil, fmt.Errorf("cannot run the server as root, and users %s and nobody do not exist: %w",
		name, localstore.ErrMissing)
}

func command(cred *syscall.Credential, dir, name string, args ...string) *exec.Cmd {
	cmd := exec.Command(name, args...)
	cmd.Dir = dir // the account may not have access to the caller's directory
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir, "LC_ALL=C", "TZ=UTC"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: cred}
	return cmd
}

// startup is PostgreSQL's startup message. A server that accepts connections responds with 'R'.
const startup = "\x00\x00\x00\x25\x00\x03\x00\x00user\x00test\x00database\x00postgres\x00\x00"

// readyProbe sends hello and expects want as the first response byte, or any byte if want is 0.
func readyProbe(port int, hello string, want byte) func(output string) (address string, ok bool) {
	address := net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	return func(string) (string, bool) {
		got, err := firstByte(address, hello)
		return address, err == nil && (want == 0 || got == want)
	}
}

func firstByte(address, hello string) (byte, error) {
	conn, err := net.DialTimeout("tcp", address, time.Second)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Second))
	if _, err := io.WriteString(conn, hello); err != nil {
		return 0, err
	}
	response := make([]byte, 1)
	_, err = io.ReadFull(conn, response)
	return response[0], err
}
