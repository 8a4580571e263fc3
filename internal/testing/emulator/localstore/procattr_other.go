//go:build !linux

package localstore

import (
	"os/exec"
	"syscall"
)

// setProcAttr gives cmd its own process group. It keeps running if this process is killed.
func setProcAttr(cmd *exec.Cmd) {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	cmd.SysProcAttr.Setpgid = true
}
