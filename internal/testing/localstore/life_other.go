//go:build !linux

package localstore

import (
	"os/exec"
	"syscall"
)

// bind makes a command the leader of its own group. Where this process is killed before it
// stops it, it stays.
func bind(cmd *exec.Cmd) {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	cmd.SysProcAttr.Setpgid = true
}
