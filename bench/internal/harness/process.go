package harness

import (
	"os/exec"
	"time"
)

// Process is a child process.
type Process struct {
	PID   int
	Ended chan struct{} // closed when the process has exited

	cmd  *exec.Cmd
	exit error // set before Ended is closed
}

// StartProcess starts cmd in its own process group, so that Ctrl-C reaches only the parent. On
// Linux, the child is killed if the parent dies.
func StartProcess(cmd *exec.Cmd) (*Process, error) {
	cmd.SysProcAttr = processAttributes()
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := &Process{PID: cmd.Process.Pid, Ended: make(chan struct{}), cmd: cmd}
	go func() {
		p.exit = cmd.Wait()
		close(p.Ended)
	}()
	return p, nil
}

// Wait waits for the process to exit and kills it after timeout. It returns an error on an unclean
// exit.
func (p *Process) Wait(timeout time.Duration) error {
	select {
	case <-p.Ended:
	case <-time.After(timeout):
		_ = p.cmd.Process.Kill()
		<-p.Ended
	}
	return p.exit
}
