//go:build !linux

package localstore

import (
	"cmp"
	"os/exec"
	"syscall"
)

// setProcAttr gives cmd its own process group. It keeps running if this process is killed.
func setProcAttr(cmd *exec.Cmd) {
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Setpgid = true
}
