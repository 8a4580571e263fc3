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

// PutSequence decides the steps of a put in a cluster with an arbiter. The caller performs each step
// and reports it to Advance. Calls to Advance must be serialized with those to the Replica.
type PutSequence struct {
	replica   *Replica
	lastPuts  lastPuts // as of the start, so that a put that spans a membership change is forgotten
	gen       hash     // the members and their processes, as of the start
	key       checkpoints.Key
	want      peers.Confirmation
	watermark Watermark

	steps   []Step // the current step, and those known to follow
	stored  bool   // the put is stored, at least locally
	raised  bool   // the arbiter has the watermark
	receipt peers.Receipt
	err     error
}

// StartPut plans the first steps of p.
func (r *Replica) StartPut(p checkpoints.Put, want peers.Confirmation) *PutSequence {
	w := Watermark{Token: p.Token, N: p.N, Writer: p.Writer, Deleted: p.Delete, Exact: !r.Durable()}
	s := &PutSequence{replica: r, lastPuts: r.lastPuts, gen: r.tracker.gen.id, key: p.Key, want: want, watermark: w}
	if checkpoints.NewView(p.Key, r.store.State(p.Key)).Winner == nil {
		delete(r.lastPuts, p.Key)
		s.steps = append(s.steps, CheckWatermark)
	}
	if p.Delete {
		// Even an unconfirmed tombstone can be compacted, which must not look like a loss. The token
		// check keeps a former holder from blocking its successor's reads.
		s.steps = append(s.steps, VerifyToken, StoreLocal, RaiseWatermark)
	}
	if want != peers.Local && r.lastPuts.follows(p.Key, w) && r.allConnected() {
		s.steps = append(s.steps, TryStoreAll) // if that succeeds, it saves an arbiter write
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
func (s *PutSequence) Advance(r peers.Receipt, err error) {
	step := s.steps[0]
	s.steps = s.steps[1:]
	switch step {
	case TryStoreAll, StoreLocal, StoreWanted:
		s.receipt, s.stored = r, err == nil || step == StoreWanted && s.lackedOnlyTime(r, err)
		if step == TryStoreAll && err != nil {
			s.steps = []Step{StoreWanted}
			err = nil
		} else if step != StoreLocal {
			s.steps = s.watermarkSteps(r.Confirmed)
		}
	case Recheck:
		if err != nil {
			s.steps = []Step{RaiseWatermark}
			err = nil
		}
	case RaiseWatermark:
		s.raised = err == nil
	case TryRaise:
		if err != nil {
			s.receipt.Missing = append(s.receipt.Missing, peers.Arbiter)
		}
		s.raised = err == nil
		err = nil
	}
	if err != nil {
		s.steps, s.err = nil, s.failure(err)
	} else if len(s.steps) == 0 {
		s.lastPuts.add(s.key, s.watermark, s.raised)
	}
}

// lackedOnlyTime reports whether the request ended just before this site alone could have confirmed the put.
// A retry can then succeed, as after a failed watermark.
func (s *PutSequence) lackedOnlyTime(r peers.Receipt, err error) bool {
	hasPut := func(p *peer) bool { return !slices.Contains(r.Missing, p.Name) }
	return errors.Is(err, peers.ErrUnconfirmed) && s.replica.member && s.replica.siteSuffices(s.want, hasPut)
}

// watermarkSteps returns the steps between a confirmation and the put's acknowledgement.
func (s *PutSequence) watermarkSteps(confirmed peers.Confirmation) []Step {
	w := s.watermark
	puts := s.replica.lastPuts
	set := s.replica.cfg.rules
	switch last := puts[s.key]; {
	case confirmed == peers.OneSite:
		// The other site may have granted the lease again. The first token check keeps a former holder
		// from blocking its successor's reads. The second proves that any successor sees the watermark.
		return []Step{VerifyToken, RaiseWatermark, VerifyToken}
	case w.Deleted:
		return nil // already raised
	case s.want != peers.Local && confirmed == peers.All && puts.follows(s.key, w):
		if set.On(rules.PutRecheck) {
			return []Step{Recheck}
		}
	case s.want != peers.Local && (w.Exact || set.On(rules.PutWatermark)):
		return []Step{RaiseWatermark} // a member that lacks this put could outlive those that have it
	case last.Token != w.Token || last.Deleted || last.Exact != w.Exact:
		return []Step{TryRaise} // a local put promises no more than one copy
	}
	return nil
}

// recheckKey is the key that Recheck queries. Only the sender of a response matters, so it names no
// checkpoint that would have to be sent.
var recheckKey = checkpoints.Key{Lease: "coordd/recheck", Name: "none"}

var errRecheck = errors.New("a member may have lost the put")

// Recheck verifies that all members had the put at the same time. A member could otherwise confirm it,
// lose its disk, and receive an older value from one that confirms later. So each process that confirmed
// must respond again, and list no member that this one does not know.
//
// done may run before Recheck returns. cancel stops the wait, and done then receives an error.
func (s *PutSequence) Recheck(done func(error)) (cancel func()) {
	r := s.replica
	d := &pendingRead{key: recheckKey, recheck: true}
	d.done = func(checkpoints.ReadResult) {
		unverified := func(p *peer) bool { return !d.queryFor(p).responded || !r.knows(d.queryFor(p).members) }
		if !r.tracker.gen.known() || r.tracker.gen.id != s.gen || slices.ContainsFunc(r.sortedPeers, unverified) {
			done(errRecheck)
			return
		}
		done(nil)
	}
	return r.read(d)
}

// failure converts the error of a step. A put that is stored without its watermark is unconfirmed.
func (s *PutSequence) failure(err error) error {
	if !s.stored || errors.Is(err, checkpoints.ErrStale) {
		return err
	}
	r := s.receipt
	r.Confirmed = peers.Local
	// A token check fails until a takeover has ended. That also needs the arbiter, so clients retry both.
	r.Missing = append(r.Missing, peers.Arbiter)
	return fmt.Errorf("%w (%v)", &peers.UnconfirmedError{Receipt: r}, err)
}

// CheckNotDeleted rejects a put that ranks below a delete in the arbiter. With the tombstone
// compacted, that put would win but never reach the watermark.
func (s *PutSequence) CheckNotDeleted(found Watermark) error {
	if found.Deleted && found.Token == s.watermark.Token && found.Compare(s.watermark) > 0 {
		want := fmt.Sprintf("more than %d, because the checkpoint was deleted since; read it again", found.N)
		return &leases.InvalidError{Field: "n", Value: fmt.Sprint(s.watermark.N), Want: want}
	}
	return nil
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
	next := l[k]
	next.N = next.N + 1
	next.Writer = w.Writer // each coordd checkpoint put is a new writer
	return next.covered && !w.Deleted && next.Watermark == w
}

func (l lastPuts) add(k checkpoints.Key, w Watermark, raised bool) {
	next := lastPut{w, raised || l.follows(k, w)}
	if len(l) == maxLastPuts {
		clear(l)
	}
	l[k] = next
}
