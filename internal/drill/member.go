package drill

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/node"
)

// member is one node of the drill.
type member struct {
	name, site string
	machine
	faults faults
}

// machine is where a node runs: in this process, or elsewhere. look is safe for
// concurrent use; the rest is for the scenario's goroutine.
type machine interface {
	// address is where clients reach the node.
	address() string
	// look returns what the node tells of itself; false: it is not up, or does not answer.
	look(context.Context) (node.Status, bool)
	// inject replaces the node's faults.
	inject(context.Context, faults) error
	// kill ends the node as SIGKILL does. Where nobody can start it but itself, it does so
	// after that time.
	kill(ctx context.Context, down time.Duration) error
	// start begins the next life of a node that was killed, or waits for it.
	start(context.Context) error
	// handOver passes authority on.
	handOver(ctx context.Context, to string) (node.AuthorityChange, error)
	// close ends what the drill has of the node.
	close()
}

// faults are those of one node.
type faults struct {
	silent  bool     // cut off from everybody
	cut     []string // names of nodes that it is cut off from
	arbiter subject.ArbiterFault
}

func (f faults) none() bool { return !f.silent && len(f.cut) == 0 && f.arbiter == subject.NoFault }

// member returns the node of that name.
func (s *stage) member(name string) *member {
	i := slices.IndexFunc(s.members, func(m *member) bool { return m.name == name })
	return s.members[i]
}

// names are the nodes' names, but for some.
func (s *stage) names(but ...string) (names []string) {
	for _, m := range s.members {
		if !slices.Contains(but, m.name) {
			names = append(names, m.name)
		}
	}
	return names
}

// at are the names of the nodes at a site.
func (s *stage) at(site string) (names []string) {
	for _, m := range s.members {
		if m.site == site {
			names = append(names, m.name)
		}
	}
	return names
}

// all does something to some nodes at once.
func (s *stage) all(names []string, do func(*member) error) error {
	errs := make([]error, len(names))
	var doing sync.WaitGroup
	for i, name := range names {
		doing.Go(func() { errs[i] = do(s.member(name)) })
	}
	doing.Wait()
	return errors.Join(errs...)
}
