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

	"github.com/coordd/coordd/internal/testing/localstore"
)

// startPostgres needs the package postgresql of Debian, or the like.
func startPostgres() (*localstore.Process, error) {
	const folders = "/usr/lib/postgresql/*/bin"
	initdb, err1 := localstore.LookPath("initdb", folders)
	postgres, err2 := localstore.LookPath("postgres", folders)
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	return start("postgres", func(folder string, as *syscall.Credential) error {
		return localstore.Run(command(as, folder, initdb, "-D", "data", "-U", "test", "-A", "trust", "-E", "UTF8",
			"--locale=C", "--no-sync", "--no-instructions"))
	}, func(folder string, as *syscall.Credential, port int) localstore.Program {
		cmd := command(as, folder, postgres, "-D", "data", "-p", strconv.Itoa(port), "-k", folder,
			"-c", "listen_addresses=127.0.0.1", "-c", "fsync=off", "-c", "full_page_writes=off",
			"-c", "shared_buffers=32MB", "-c", "max_connections="+strconv.Itoa(Connections))
		// Its processes are no group: at this signal it kills them itself.
		return localstore.Program{Command: cmd, Ready: answers(port, startup, 'R'), Quit: syscall.SIGQUIT}
	})
}

// startMariaDB needs the packages mariadb-server-core and mariadb-client-core of Debian, or
// the like.
func startMariaDB() (*localstore.Process, error) {
	install, err1 := localstore.LookPath("mariadb-install-db")
	mariadbd, err2 := localstore.LookPath("mariadbd", "/usr/sbin", "/usr/libexec")
	_, err3 := localstore.LookPath("my_print_defaults") // which install calls
	if err := errors.Join(err1, err2, err3); err != nil {
		return nil, err
	}
	return start("mysql", func(folder string, as *syscall.Credential) error {
		// With normal, root needs no password; by default it would be the system's root alone.
		if err := localstore.Run(command(as, folder, install, "--no-defaults", "--datadir="+filepath.Join(folder, "data"),
			"--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve")); err != nil {
			return err
		}
		return localstore.Run(command(as, folder, "mkdir", "data/test")) // a database of that name
	}, func(folder string, as *syscall.Credential, port int) localstore.Program {
		cmd := command(as, folder, mariadbd, "--no-defaults", "--datadir="+filepath.Join(folder, "data"),
			"--socket="+filepath.Join(folder, "s"), "--pid-file="+filepath.Join(folder, "pid"),
			"--bind-address=127.0.0.1", "--port="+strconv.Itoa(port), "--skip-name-resolve",
			"--innodb-flush-log-at-trx-commit=0", "--innodb-buffer-pool-size=32M", "--innodb-log-file-size=16M",
			"--max-connections="+strconv.Itoa(Connections))
		return localstore.Program{Command: cmd, Ready: answers(port, "", 0)}
	})
}

// start makes a folder, fills it by prepare, and runs the server in it. Stop removes it.
func start(name string, prepare func(folder string, as *syscall.Credential) error, serve func(folder string, as *syscall.Credential, port int) localstore.Program) (*localstore.Process, error) {
	as, err := account(name)
	if err != nil {
		return nil, err
	}
	// Not below os.TempDir: a socket's path has at most 107 bytes, and the account must get in.
	folder, err := os.MkdirTemp("/tmp", "coordd-db-")
	if err != nil {
		return nil, err
	}
	if as != nil {
		err = os.Chown(folder, int(as.Uid), int(as.Gid))
	}
	if err == nil {
		err = prepare(folder, as)
	}
	var p *localstore.Process
	if err == nil {
		p, err = localstore.LaunchAt(func(port int) localstore.Program { return serve(folder, as, port) })
	}
	if err != nil {
		os.RemoveAll(folder)
		return nil, err
	}
	p.OnStop = func() { os.RemoveAll(folder) }
	return p, nil
}

// account returns whom to run a server as, nil: ourselves. Servers refuse root, and need a
// user that the system knows.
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
	return nil, fmt.Errorf("no user %s or nobody to run the server as, and this is root: %w", name, localstore.ErrMissing)
}

func command(as *syscall.Credential, folder, name string, args ...string) *exec.Cmd {
	cmd := exec.Command(name, args...)
	cmd.Dir = folder // the caller's may be closed to the account
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + folder, "LC_ALL=C", "TZ=UTC"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: as}
	return cmd
}

// startup is what a client of PostgreSQL says first; R is the answer once the server takes
// connections. MariaDB greets without being asked.
const startup = "\x00\x00\x00\x25\x00\x03\x00\x00user\x00test\x00database\x00postgres\x00\x00"

// answers is a Ready: to hello the server answers with want first, 0: with anything.
func answers(port int, hello string, want byte) func(said string) (address string, ok bool) {
	address := net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	return func(string) (string, bool) {
		got, err := firstByte(address, hello)
		return address, err == nil && (want == 0 || got == want)
	}
}

// firstByte is that of the answer to hello.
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
	answer := make([]byte, 1)
	_, err = io.ReadFull(conn, answer)
	return answer[0], err
}
