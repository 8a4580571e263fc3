package main

import (
	"os/exec"
	"syscall"
)

// killWithParent makes the kernel kill cmd when this process exits.
func killWithParent(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}
