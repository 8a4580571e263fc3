package node

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/lessor"
)

// leaderTerm is a term in which this node is the Raft leader, starting after its first barrier.
type leaderTerm struct {
	ctx      context.Context // ends with the term
	group    *group
	term     uint64
	proposer *fsm.Proposer                 // for internal ops, which need no window
	lessor   atomic.Pointer[lessor.Lessor] // nil outside a window
}

var errTermEnded = errors.New("this node is no longer the leader")

// apply proposes an internal op and fails unless it has the wanted outcome.
func (t *leaderTerm) apply(op table.Op, want table.Outcome) error {
	result, err := await.Propose(t.ctx, t.proposer, op)
	if err == nil && result.Outcome != want {
		err = fmt.Errorf("%v in epoch %d: unexpected outcome %v", op.Kind, op.Epoch, result.Outcome)
	}
	return err
}

// explain replaces err with errTermEnded if the term has ended.
func (t *leaderTerm) explain(err error) error {
	if err != nil && t.ctx.Err() != nil {
		return errTermEnded
	}
	return err
}
