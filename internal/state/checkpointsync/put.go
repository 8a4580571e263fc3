package checkpointsync

import (
	"errors"
	"fmt"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// PutSequence decides the steps of a put in a cluster with an arbiter, the external store that all
// members share. The arbiter keeps a Watermark for each key, a record of a recent write, so that a
// read can tell when the members have lost that write.
//
// The simple design would store each put on the members, raise the watermark, and then acknowledge
// the put. But that costs a slow arbiter write every time. So a put skips the watermark if it
// directly follows a recorded put, and all members had it at the same time: any copy that survives
// then includes it. A healthy cluster thus makes one arbiter write per key and token. The table
// under "Watermarks" in docs/design/state-replication.md has all cases.
//
// The watermark is raised only after the put is stored and before it is acknowledged, and it never
// decreases.
//
// Writes are ranked by the fencing token of the writer's lease, and then by N, which a writer
// increases with each put. A delete leaves a tombstone, which compaction later removes.
//
// A PutSequence does no I/O. The caller performs each Step and reports it to Advance. Calls to
// Advance must be serialized with those to the Replica.
type PutSequence struct {
	replica   *Replica
	lastPuts  lastPuts // the replica's map at the start, so that a put that spans a membership change is forgotten
	gen       hash     // identifies the members and their processes at the start
	key       checkpoints.Key
	want      peers.Confirmation
	watermark Watermark // of this put

	steps   []Step        // the current step, and those known to follow; empty once finished
	stored  bool          // the last step that stored the put succeeded, or lacked only time
	raised  bool          // the arbiter has the watermark
	receipt peers.Receipt // from the last step that stored the put
	err     error         // why the put failed; nil until then
}

// Step is an operation that a PutSequence needs from its caller.
type Step int

// The steps.
const (
	Finished       Step = iota // the put has its Result
	CheckWatermark             // load the watermark, briefly, and pass it to CheckNotDeleted
	VerifyToken                // verify that the put's token is current
	StoreLocal                 // call Replica.Put with peers.Local
	TryStoreAll                // call Replica.Put with peers.All, and wait only briefly
	StoreWanted                // call Replica.Put with the confirmation that the client wants
	Recheck                    // call PutSequence.Recheck, and wait only briefly
	RaiseWatermark             // write the watermark to the arbiter, if MustRaise
	TryRaise                   // like RaiseWatermark, but wait only briefly, and accept a failure
)

// StartPut plans the first steps of p. The later ones depend on how many members confirm it.
func (r *Replica) StartPut(p checkpoints.Put, want peers.Confirmation) *PutSequence {
	s := &PutSequence{
		replica:   r,
		lastPuts:  r.lastPuts,
		gen:       r.tracker.gen.id,
		key:       p.Key,
		want:      want,
		watermark: Watermark{Token: p.Token, N: p.N, Writer: p.Writer, Deleted: p.Delete, Exact: !r.Durable()},
	}

	// A key without a version may have been deleted and compacted, which only the arbiter remembers.
	if checkpoints.NewView(p.Key, r.store.State(p.Key)).Winner == nil {
		delete(r.lastPuts, p.Key)
		s.steps = append(s.steps, CheckWatermark)
	}

	// A delete is recorded before it waits for confirmation. Even an unconfirmed tombstone can be
	// compacted, which must not look like a loss. The token check keeps a former holder from blocking
	// its successor's reads.
	if p.Delete {
		s.steps = append(s.steps, VerifyToken, StoreLocal, RaiseWatermark)
	}

	maySkipWatermark := want != peers.Local && r.lastPuts.follows(p.Key, s.watermark) && r.allConnected()
	if maySkipWatermark {
		s.steps = append(s.steps, TryStoreAll)
	} else {
		s.steps = append(s.steps, StoreWanted)
	}
	return s
}

// Watermark returns the watermark of the put.
func (s *PutSequence) Watermark() Watermark { return s.watermark }

// Step returns what the caller must do now.
func (s *PutSequence) Step() Step {
	if len(s.steps) == 0 {
		return Finished
	}
	return s.steps[0]
}

// Result returns the outcome once Step is Finished.
func (s *PutSequence) Result() (peers.Receipt, error) { return s.receipt, s.err }

// Advance reports the result of the current step. Only the steps that store the put have a receipt.
func (s *PutSequence) Advance(receipt peers.Receipt, stepErr error) {
	step := s.steps[0]
	s.steps = s.steps[1:]

	if err := s.finishStep(step, receipt, stepErr); err != nil {
		s.steps = nil
		s.err = s.failure(err)
		return
	}

	if len(s.steps) == 0 {
		s.lastPuts.add(s.key, s.watermark, s.raised)
	}
}

// finishStep records the result of a step, and plans the steps that depend on it. It returns err if
// that ends the put, and nil if the step has a fallback or is optional.
func (s *PutSequence) finishStep(step Step, receipt peers.Receipt, err error) error {
	switch step {
	case StoreLocal:
		s.receipt = receipt
		s.stored = err == nil
		return err

	case TryStoreAll:
		s.receipt = receipt
		s.stored = err == nil
		if err != nil {
			s.steps = []Step{StoreWanted}
			return nil
		}
		s.steps = s.watermarkSteps(receipt.Confirmed)
		return nil

	case StoreWanted:
		s.receipt = receipt
		s.stored = err == nil || s.lackedOnlyTime(receipt, err)
		if err != nil {
			return err
		}
		s.steps = s.watermarkSteps(receipt.Confirmed)
		return nil

	case Recheck:
		if err != nil {
			s.steps = []Step{RaiseWatermark}
		}
		return nil

	case RaiseWatermark:
		s.raised = err == nil
		return err

	case TryRaise:
		s.raised = err == nil
		if err != nil {
			s.receipt.Missing = append(s.receipt.Missing, peers.Arbiter)
		}
		return nil

	default: // CheckWatermark and VerifyToken
		return err
	}
}

// lackedOnlyTime reports whether the request ended just before this site alone could have confirmed
// the put. A retry can then succeed, as after a failed watermark.
func (s *PutSequence) lackedOnlyTime(receipt peers.Receipt, err error) bool {
	if !errors.Is(err, peers.ErrUnconfirmed) || !s.replica.member {
		return false
	}

	hasPut := func(p *peer) bool { return !slices.Contains(receipt.Missing, p.Name) }
	return s.replica.siteSuffices(s.want, hasPut)
}

// watermarkSteps returns the steps between a confirmation and the put's acknowledgement.
// The cases are:
//
//   - One site confirmed the put alone. The other can learn of it only from the watermark.
//   - The put is a delete, whose watermark is raised already.
//   - All members have the put, and it follows a recorded one. Recheck replaces the arbiter write.
//   - The client wants more than a local copy. The watermark must be raised.
//   - The client wants only a local copy. The watermark is optional.
func (s *PutSequence) watermarkSteps(confirmed peers.Confirmation) []Step {
	w := s.watermark
	puts := s.replica.lastPuts     // unlike s.lastPuts, this reflects a membership change since the start
	ruleSet := s.replica.cfg.rules // On is always true outside tests

	// The other site may have granted the lease again. The first token check keeps a former holder
	// from blocking its successor's reads. The second proves that any successor sees the watermark.
	if confirmed == peers.OneSite {
		return []Step{VerifyToken, RaiseWatermark, VerifyToken}
	}
	if w.Deleted {
		return nil // StartPut's steps have raised it
	}

	if s.want != peers.Local {
		maySkipWatermark := confirmed == peers.All && puts.follows(s.key, w)
		if maySkipWatermark {
			if !ruleSet.On(rules.PutRecheck) {
				return nil
			}
			return []Step{Recheck}
		}

		// The put follows no recorded one, or a member that lacks it could outlive those that have it.
		if w.Exact || ruleSet.On(rules.PutWatermark) {
			return []Step{RaiseWatermark}
		}
	}

	// A local put promises no more than one copy. It only tries to record that its token has a live
	// value, and only if the last put differed in more than N and writer.
	last := puts[s.key]
	sameSeries := last.Token == w.Token && !last.Deleted && last.Exact == w.Exact
	if sameSeries {
		return nil
	}
	return []Step{TryRaise}
}

// recheckKey is the key that Recheck queries. Only the sender of a response matters, so it names no
// checkpoint that would have to be sent.
var recheckKey = checkpoints.Key{Lease: "coordd/recheck", Name: "none"}

var errRecheck = errors.New("a member may have lost the put")

// Recheck verifies that all members had the put at the same time. A member could otherwise confirm
// it, lose its disk, and receive an older value from one that confirms later. So each process that
// confirmed must respond again, and list no member that this one does not know.
//
// done may run before Recheck returns. cancel stops the wait, and done then receives an error.
func (s *PutSequence) Recheck(done func(error)) (cancel func()) {
	read := &pendingRead{key: recheckKey, recheck: true}
	read.done = func(checkpoints.ReadResult) { done(s.recheckResult(read)) }
	return s.replica.startRead(read)
}

// recheckResult returns the result of Recheck, given its finished read.
func (s *PutSequence) recheckResult(read *pendingRead) error {
	r := s.replica
	sameProcesses := r.tracker.gen.known() && r.tracker.gen.id == s.gen
	if !sameProcesses {
		return errRecheck
	}

	for _, p := range r.sortedPeers {
		q := read.queryFor(p)
		if !q.responded || !r.knows(q.members) {
			return errRecheck
		}
	}
	return nil
}

// failure converts the error of a step into that of the put. A put that is stored without its
// watermark is unconfirmed.
func (s *PutSequence) failure(err error) error {
	if !s.stored || errors.Is(err, checkpoints.ErrStale) {
		return err
	}

	// Clients retry a put that lists the arbiter as missing. That also suits a failed token check,
	// which fails until a takeover has ended, because a takeover needs the arbiter too.
	receipt := s.receipt
	receipt.Confirmed = peers.Local
	receipt.Missing = append(receipt.Missing, peers.Arbiter)
	return fmt.Errorf("%w (%v)", &peers.UnconfirmedError{Receipt: receipt}, err)
}

// CheckNotDeleted rejects a put that ranks below a delete in the arbiter. With the tombstone
// compacted, that put would become the key's value, but reads would take the key for lost, because
// that value ranks below the watermark.
func (s *PutSequence) CheckNotDeleted(found Watermark) error {
	deletedSince := found.Deleted && found.Token == s.watermark.Token && found.Compare(s.watermark) > 0
	if !deletedSince {
		return nil
	}

	want := fmt.Sprintf("more than %d, because the checkpoint was deleted since; read it again", found.N)
	return &leases.InvalidError{Field: "n", Value: fmt.Sprint(s.watermark.N), Want: want}
}

// MustRaise reports whether the put's watermark must replace the one found in the arbiter. It returns
// a *checkpoints.StaleError if that has a higher token.
func (s *PutSequence) MustRaise(found Watermark) (bool, error) {
	if found.Token > s.watermark.Token {
		return false, &checkpoints.StaleError{Lease: s.key.Lease, Token: s.watermark.Token, Known: found.Token}
	}
	return found.Compare(s.watermark) < 0, nil
}

// lastPuts holds the latest put to each key that this member acknowledged.
type lastPuts map[checkpoints.Key]lastPut

type lastPut struct {
	Watermark
	covered bool // the arbiter has the watermark of this put, or of one that it follows
}

// maxLastPuts limits the keys in lastPuts. Forgetting one costs an extra arbiter write.
const maxLastPuts = 1 << 14

// follows reports whether w directly follows a put for which the arbiter shows a live value. If all
// members store w, it needs no watermark: any copy that survives includes it.
func (l lastPuts) follows(k checkpoints.Key, w Watermark) bool {
	last := l[k]
	if !last.covered || w.Deleted {
		return false
	}

	successor := last.Watermark
	successor.N++
	successor.Writer = w.Writer // any will do, because each "coordd checkpoint put" is a new writer
	return w == successor
}

// add records an acknowledged put. raised says whether the arbiter has its watermark.
func (l lastPuts) add(k checkpoints.Key, w Watermark, raised bool) {
	put := lastPut{Watermark: w, covered: raised || l.follows(k, w)}
	if len(l) == maxLastPuts {
		clear(l)
	}
	l[k] = put
}
