package localstore

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"go.uber.org/goleak"
)

// envRole selects what the test binary does when it runs as a subprocess.
const envRole = "COORDD_LOCALSTORE_ROLE"

func TestMain(m *testing.M) {
	switch role := os.Getenv(envRole); role {
	case "parent", "parent as nobody":
		parent(role != "parent")
	case "unmanaged":
		os.Exit(m.Run())
	case "missing", "present": // a TestMain may clear its environment
		os.Unsetenv("COORDD_TIER")
		os.Unsetenv(envDepsDir)
	}
	goleak.VerifyTestMain(Main(m, absent, present))
}

// parent starts a server that inherits its stdout, and blocks until it is killed.
func parent(asNobody bool) {
	cmd := shell("echo listening there; exec sleep 60")
	if asNobody {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	}
	cmd.ExtraFiles = []*os.File{os.Stdout}
	p, err := Launch(Program{Command: cmd, Ready: AddressAfter("listening ")})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Println(p.Address)
	select {}
}

func shell(script string) *exec.Cmd {
	cmd := exec.Command("/bin/sh", "-c", script)
	cmd.Dir = "/"
	return cmd
}
