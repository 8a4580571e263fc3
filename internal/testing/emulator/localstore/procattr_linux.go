package localstore

import (
	"cmp"
	"os/exec"
	"syscall"
)

// setProcAttr gives cmd its own process group and has the kernel kill it when this process exits.
func setProcAttr(cmd *exec.Cmd) {
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Setpgid = true
	cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL
}
