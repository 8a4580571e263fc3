package node

import (
	"fmt"
	"strings"
	"time"
)

// dataDirPoll is how often a member checks its data directory, and how long a check may take.
const dataDirPoll = 5 * time.Second

// dataDirWatcher checks the data directory. A member writes to files that are already open, and an idle one writes
// nothing. So it would notice a deleted directory, a file system that hangs or a lack of file descriptors only when
// it is needed.
type dataDirWatcher struct {
	*env
	check func() error // it may hang
}

// run sets env.dataDirErr until the node stops. It runs one check at a time, and does not wait for it at the end.
func (w dataDirWatcher) run() {
	for w.pause(dataDirPoll); w.ctx.Err() == nil; w.pause(dataDirPoll) {
		done := make(chan error, 1)
		go func() { done <- w.check() }()
		for timeout := time.After(dataDirPoll); done != nil; {
			select {
			case err := <-done:
				w.report(err)
				done = nil
			case <-timeout:
				w.report(fmt.Errorf("the file system has not responded for %v", dataDirPoll))
			case <-w.ctx.Done():
				return
			}
		}
	}
}

func (w dataDirWatcher) report(err error) {
	switch failed := w.dataDirError() != ""; {
	case err != nil:
		w.dataDirErr.Store(&err)
		if !failed {
			w.log.Error("cannot use the data directory", "err", err)
		}
	case failed:
		w.dataDirErr.Store(nil)
		w.log.Info("the data directory is usable again")
	}
}

// dataDirError returns why the last check failed, or "".
func (e *env) dataDirError() string {
	if err := e.dataDirErr.Load(); err != nil {
		return strings.ToValidUTF8((*err).Error(), "?") // a protobuf string must be valid
	}
	return ""
}
