package checkpointsync

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A member misses writes while it is down or disconnected. An exchange repairs that: it is one round
// of anti-entropy between two members. When it ends, each has at least what the other had when it
// started. To keep it cheap, the keys are divided into buckets, and the members compare one hash per
// bucket (its sum) before they compare any keys. The initiator is on the left:
//
//	begin   ->          bucket sums
//	        <-  reply   buckets that differ; if none do, only end follows
//	keys    ->          one page of the initiator's keys in those buckets
//	        <-  return  states that are missing or different at the initiator
//	        <-  want    keys that are missing or different at the responder
//	give    ->          their states; repeat from keys for the next page
//	end     ->          the initiator has merged everything
//	        <-  done    the responder has merged everything
//
// A pair of members can run one exchange in each direction at the same time. On each side, the
// handle methods receive a message and advance the stage. nextOut and nextIn build the message that
// the stage calls for, once the stream has room.
//
// An exchange also gathers evidence for compaction, which removes garbage such as deleted keys (see
// compact.go). Garbage is stable at a member once that member knows that all peers have it. A bucket
// is unclean if it has stable garbage that may not be stable at the peer yet. The evidence holds only
// within one generation, that is, while the members and their processes stay the same.
//
// Each side notes keyTracker.seq, the counter of its local changes, when the exchange begins. At the
// end, it knows that the peer has the changes up to that value. A deleted key whose garbage is stable
// is hidden: exchanges treat it as absent, so that a peer that has removed it does not get it back.

// outgoing is the initiator's side of an exchange.
type outgoing struct {
	stage outStage
	began uint64 // keyTracker.seq when begin was sent
	gen   hash   // local generation when begin was sent

	// These fields are set from the reply onward.
	reply    reply
	iter     keyIterator       // the local keys that no page has listed yet
	page     []checkpoints.Key // keys in the latest page
	lastPage bool              // that page was the final one
	send     sendQueue         // keys of that page that the peer wants
	unclean  bucketSet
}

// outStage is what the initiator does next.
type outStage byte

const (
	outSendBegin outStage = iota
	outAwaitReply
	outSendKeys
	outAwaitWant // any return messages arrive first
	outSendGive
	outSendEnd
	outAwaitDone
)

// incoming is the responder's side of an exchange.
type incoming struct {
	stage   inStage
	began   uint64       // keyTracker.seq when begin arrived
	gen     hash         // local generation when begin arrived
	members []memberInfo // the peer's member list
	reply   reply

	iter     keyIterator // the local keys that follow the pages received so far
	lastPage bool        // the final page has arrived
	send     sendQueue   // keys to return for the latest page
	wanted   []bool      // for each key in that page, whether to request it
	unclean  bucketSet
}

// inStage is what the responder does next.
type inStage byte

const (
	inSendReply  inStage = iota
	inAwait              // keys, give or end
	inSendReturn         // and then want
	inSendDone
)

// keyIterator visits the local keys in a set of buckets, ordered by bucket and key. It copies the
// keys of a bucket when it gets there, so it can return a key that has been compacted since.
type keyIterator struct {
	remaining bucketSet         // unvisited buckets
	keys      []checkpoints.Key // unvisited keys in the current bucket
}

// peek returns the current key, or false if none is left.
func (it *keyIterator) peek(r *Replica) (checkpoints.Key, bool) {
	for len(it.keys) == 0 {
		if it.remaining.isEmpty() {
			return checkpoints.Key{}, false
		}

		bucket := it.remaining.removeFirst()
		it.keys = slices.AppendSeq(it.keys[:0], maps.Keys(r.tracker.buckets[bucket]))
		slices.SortFunc(it.keys, checkpoints.Key.Compare)
	}
	return it.keys[0], true
}

// step moves past the key that peek returned.
func (it *keyIterator) step() { it.keys = it.keys[1:] }

// compareListed orders keys as keyIterator does.
func compareListed(a, b checkpoints.Key) int {
	return cmp.Or(cmp.Compare(bucketOf(a), bucketOf(b)), a.Compare(b))
}

// nextOut returns the initiator's next message, or nil.
func (r *Replica) nextOut(p *peer) []byte {
	out := p.out
	if out == nil {
		return nil
	}

	switch out.stage {
	case outSendBegin:
		out.stage = outAwaitReply
		out.began = r.tracker.seq
		out.gen = r.tracker.gen.id
		return begin{Gen: out.gen, Members: r.memberList(), Sums: r.tracker.sums}.encode()

	case outSendKeys:
		out.stage = outAwaitWant
		return r.nextKeyPage(out).encode()

	case outSendGive:
		if b := r.nextBatch(kindGive, &out.send); b != nil {
			return b
		}
		if out.lastPage {
			out.stage = outSendEnd
		} else {
			out.stage = outSendKeys
		}
		return r.nextOut(p)

	case outSendEnd:
		out.stage = outAwaitDone
		if out.reply.Differ.isEmpty() {
			p.out = nil // handleReply has finished the exchange, and no done follows
		}
		return append([]byte{byte(kindEnd)}, r.tracker.gen.id[:]...)
	}
	return nil
}

// pageHeaderSize is the room that a page of keys leaves for its other fields.
const pageHeaderSize = 64

// nextKeyPage lists as many of the initiator's remaining keys as fit in one message.
func (r *Replica) nextKeyPage(out *outgoing) keyPage {
	var m keyPage
	out.page = out.page[:0]

	for size := pageHeaderSize; ; out.iter.step() {
		k, ok := out.iter.peek(r)
		if !ok {
			m.Last = true
			out.lastPage = true
			return m
		}

		e := r.tracker.entry(k)
		if e == nil || e.hidden() { // nil if compacted during the exchange
			continue
		}

		summary := keySummary{Key: k, Stable: !e.hasUnstableGarbage(), Hash: e.hash}
		size += summary.size()
		if size > maxBatch {
			return m
		}
		m.Keys = append(m.Keys, summary)
		out.page = append(out.page, k)
	}
}

// nextBatch encodes as many queued states as fit in one message, and at least one. It returns nil if
// none remain.
func (r *Replica) nextBatch(messageKind kind, queue *sendQueue) []byte {
	var b []byte
	for len(queue.keys) > 0 && len(b) <= maxBatch {
		ks := queue.next(r)
		if ks.State.IsZero() { // compacted since it was queued
			queue.markSent(ks)
			continue
		}

		first := b == nil
		if first {
			b = []byte{byte(messageKind)}
		}

		prevLen := len(b)
		b = ks.append(b)
		if len(b) > maxBatch && !first {
			return b[:prevLen] // ks stays in the queue for the next message
		}
		queue.markSent(ks)
	}
	return b
}

// handleBegin starts the responder's side of an exchange.
func (r *Replica) handleBegin(p *peer, b []byte) error {
	m, err := readBegin(b)
	if err != nil {
		return err
	}
	if p.in != nil {
		return errUnexpected
	}

	var differ bucketSet
	for bucket := range m.Sums {
		if m.Sums[bucket] != r.tracker.sums[bucket] {
			differ.add(bucket)
		}
	}

	p.in = &incoming{
		stage:   inSendReply,
		began:   r.tracker.seq,
		gen:     r.tracker.gen.id,
		members: m.Members,
		reply:   reply{Gen: r.tracker.gen.id, Members: r.memberList(), Differ: differ},
		iter:    keyIterator{remaining: differ},
	}
	return nil
}

// nextIn returns the responder's next message, or nil.
func (r *Replica) nextIn(p *peer) []byte {
	in := p.in
	if in == nil {
		return nil
	}

	switch in.stage {
	case inSendReply:
		in.stage = inAwait
		return in.reply.encode()

	case inSendReturn:
		if b := r.nextBatch(kindReturn, &in.send); b != nil {
			return b
		}
		in.stage = inAwait
		return encodeWant(in.wanted)

	case inSendDone:
		p.in = nil
		return []byte{byte(kindDone)}
	}
	return nil
}

func (r *Replica) handleReply(p *peer, b []byte) error {
	m, err := readReply(b)
	if err != nil {
		return err
	}

	out := p.out
	if out == nil || out.stage != outAwaitReply {
		return errUnexpected
	}

	out.reply = m
	out.iter.remaining = m.Differ
	if !m.Differ.isEmpty() {
		out.stage = outSendKeys
		return nil
	}

	out.stage = outSendEnd
	r.finishExchange(p, out.result())
	return nil
}

// handleKeys compares a page of the peer's keys with the local keys. Both are in the same order, so
// one pass over them finds the keys that either side lacks.
func (r *Replica) handleKeys(p *peer, b []byte) error {
	m, err := readKeys(b)
	if err != nil {
		return err
	}

	in := p.in
	if in == nil || in.stage != inAwait || !in.expectsPage() {
		return errUnexpected
	}
	for i, theirs := range m.Keys {
		requested := in.reply.Differ.has(bucketOf(theirs.Key))
		ascending := i == 0 || compareListed(m.Keys[i-1].Key, theirs.Key) < 0
		if !requested || !ascending {
			return fmt.Errorf("%w: keys are out of order", vclock.ErrMalformed)
		}
	}

	in.stage = inSendReturn
	in.lastPage = m.Last
	in.send = sendQueue{}
	in.wanted = make([]bool, len(m.Keys))
	for i, theirs := range m.Keys {
		r.advanceTo(in, theirs.Key)
		in.wanted[i] = r.compareKey(in, theirs)
	}
	if !m.Last {
		return nil
	}

	// No page will list the local keys that remain.
	for {
		k, ok := in.iter.peek(r)
		if !ok {
			return nil
		}
		r.queueUnlisted(in, k)
		in.iter.step()
	}
}

// expectsPage reports whether the initiator has yet to send its final page of keys.
func (in *incoming) expectsPage() bool { return !in.reply.Differ.isEmpty() && !in.lastPage }

// advanceTo moves the responder's iterator past a key that the peer listed, and queues the local
// keys before it, which the peer did not list.
func (r *Replica) advanceTo(in *incoming, listed checkpoints.Key) {
	for {
		k, ok := in.iter.peek(r)
		if !ok || compareListed(k, listed) > 0 {
			return
		}

		in.iter.step()
		if k != listed {
			r.queueUnlisted(in, k)
		}
	}
}

// compareKey reports whether to request a key that the peer listed. Hashes do not show which copy is
// newer, so if they differ, it also queues the local copy for the peer.
func (r *Replica) compareKey(in *incoming, theirs keySummary) bool {
	e := r.tracker.entry(theirs.Key)
	if e == nil {
		return true
	}
	if e.hash == theirs.Hash {
		return false
	}

	if e.mayBeUnstableAtPeer(theirs.Stable) {
		in.unclean.add(e.bucket)
	}
	in.send.keys = append(in.send.keys, theirs.Key)
	return true
}

// queueUnlisted queues a local key that the peer did not list.
func (r *Replica) queueUnlisted(in *incoming, k checkpoints.Key) {
	e := r.tracker.entry(k)
	if e == nil || e.hidden() { // the peer's copy is also stable, or already removed
		return
	}

	if e.hasStableGarbage() {
		in.unclean.add(e.bucket)
	}
	in.send.keys = append(in.send.keys, k)
}

func (r *Replica) handleWant(p *peer, b []byte) error {
	out := p.out
	if out == nil || out.stage != outAwaitWant {
		return errUnexpected
	}

	wanted, err := readWant(b, len(out.page))
	if err != nil {
		return err
	}

	out.stage = outSendGive
	out.send = sendQueue{}
	for i, k := range out.page {
		if wanted[i] {
			out.send.keys = append(out.send.keys, k)
		}
	}
	return nil
}

func (r *Replica) handleReturn(p *peer, b []byte) error {
	out := p.out
	if out == nil || out.stage != outAwaitWant {
		return errUnexpected
	}
	return r.mergeBatch(p, b, &out.unclean)
}

func (r *Replica) handleGive(p *peer, b []byte) error {
	in := p.in
	if in == nil || in.stage != inAwait || in.reply.Differ.isEmpty() {
		return errUnexpected
	}
	return r.mergeBatch(p, b, &in.unclean)
}

// mergeBatch merges the states in a give or return message, and adds to the unclean buckets.
func (r *Replica) mergeBatch(p *peer, b []byte, unclean *bucketSet) error {
	states, err := readStates(b)
	if err != nil {
		return err
	}
	if err := r.checkOwnVersions(states...); err != nil {
		return err
	}

	for _, ks := range states {
		e := r.tracker.entry(ks.Key)
		if e != nil && e.mayBeUnstableAtPeer(ks.Stable) {
			unclean.add(e.bucket)
		}

		r.merge(p, ks)
		r.progressReads(ks.Key)
	}
	return nil
}

func (r *Replica) handleEnd(p *peer, b []byte) error {
	theirGen, err := readGeneration(b)
	if err != nil {
		return err
	}

	in := p.in
	if in == nil || in.stage != inAwait || in.expectsPage() {
		return errUnexpected
	}

	in.stage = inSendDone
	if in.reply.Differ.isEmpty() {
		p.in = nil // the initiator does not wait for done
	}

	r.finishExchange(p, in.result(theirGen))
	return nil
}

func (r *Replica) handleDone(p *peer, b []byte) error {
	out := p.out
	if out == nil || out.stage != outAwaitDone || len(b) > 0 {
		return errUnexpected
	}

	p.out = nil
	r.finishExchange(p, out.result())
	return nil
}

// exchangeResult is what either side learns from a completed exchange.
type exchangeResult struct {
	began    uint64 // keyTracker.seq at the start; the peer now has all changes up to it
	ourGen   hash   // local generation at the start
	theirGen hash
	unclean  bucketSet
	members  []memberInfo // the peer's member list
}

func (out *outgoing) result() exchangeResult {
	return exchangeResult{
		began: out.began, ourGen: out.gen, theirGen: out.reply.Gen, unclean: out.unclean, members: out.reply.Members,
	}
}

func (in *incoming) result(theirGen hash) exchangeResult {
	return exchangeResult{began: in.began, ourGen: in.gen, theirGen: theirGen, unclean: in.unclean, members: in.members}
}

// finishExchange records a completed exchange with p, and resumes whatever was waiting for it.
func (r *Replica) finishExchange(p *peer, result exchangeResult) {
	p.exchanged = max(p.exchanged, result.began)
	r.recordMembers(p, result.members)

	// The exchange is evidence for compaction only if both members were in the current generation.
	// p.clean then records, for each bucket, up to when its stable garbage is stable at p too. rules.On
	// is always true outside tests.
	current := r.tracker.gen.known() && result.ourGen == r.tracker.gen.id
	agreed := !r.cfg.rules.On(rules.CompactGenerations) || result.ourGen == result.theirGen
	if current && agreed {
		for bucket := range p.clean {
			if !result.unclean.has(bucket) {
				p.clean[bucket] = max(p.clean[bucket], result.began)
			}
		}
	}

	// An exchange in either direction serves both members, so it postpones the next periodic one.
	p.due = r.now.Add(r.cfg.Interval + r.exchangeDelay(p))

	// Compaction, a shutdown and unconfirmed writes may each have waited for p to have these changes.
	r.compact()
	r.recordDrain(p, result.began)
	r.markAcked(p, func(w *pendingWrite) bool { return w.seq <= result.began })
	r.progress()
}
