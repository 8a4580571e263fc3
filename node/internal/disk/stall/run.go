package stall

import (
	"fmt"
	"runtime"
)

// Run calls f, which creates or bootstraps Raft, in a new goroutine and returns its error. If a
// fatal write ends f, Run returns that write's error. If Raft panics while reading its log, Run
// returns ErrUnreadable.
func (g *Watchdog) Run(f func() error) error {
	err := fmt.Errorf("%w: Raft exited during startup", ErrUnreadable)
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer func() {
			p := recover()
			if _, bug := p.(runtime.Error); bug {
				panic(p)
			}
			if fatal := g.Err(); fatal != nil {
				err = fatal
			} else if p != nil {
				err = fmt.Errorf("%w: %v; if files were moved, put them back (never restore an older copy); "+
					"otherwise move the data directory away and restart to join as a new member", ErrUnreadable, p)
			}
		}()
		err = f()
	}()

	<-done
	return err
}
