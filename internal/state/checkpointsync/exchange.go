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

// An exchange is one round of anti-entropy. When it ends, each member has at least what the other
// had when it started. The initiator is on the left:
//
//	begin   ->          bucket sums
//	        <-  reply   buckets that differ; if none do, the initiator is finished
//	keys    ->          one page of the initiator's keys in those buckets
//	        <-  return  states that are missing or different at the initiator
//	        <-  want    keys that are missing or different at the responder
//	give    ->          their states; repeat from keys for the next page
//	end     ->          the initiator has merged everything
//	        <-  done    the responder has merged everything
//
// A pair of members can run one exchange in each direction at the same time.

// outgoing is the initiator's side of an exchange.
type outgoing struct {
	stage outStage
	began uint64 // keyTracker.seq at the start
	gen   hash   // local generation at the start

	theirs  reply
	iter    keyIterator
	batch   []checkpoints.Key // keys in the latest page
	last    bool              // that page was the final one
	send    sendQueue         // keys that the peer requested
	unclean uint64
}

type outStage byte

const (
	outBegin outStage = iota
	outWait           // waiting for reply
	outList
	outWant // waiting for want
	outGive
	outEnd
	outDone // waiting for done
)

// incoming is the responder's side of an exchange.
type incoming struct {
	stage   inStage
	began   uint64
	gen     hash
	reply   reply
	members []memberInfo // the peer's member list

	iter    keyIterator
	last    bool
	send    sendQueue
	wanted  []bool
	unclean uint64
}

type inStage byte

const (
	inReply inStage = iota
	inWait          // waiting for keys, give or end
	inReturn
	inDone
)

// keyIterator visits the local keys in a set of buckets, ordered by bucket and key.
type keyIterator struct {
	remaining uint64 // bitmap of unvisited buckets
	bucket    int
	keys      []checkpoints.Key // unvisited keys in the current bucket
}

func (it *keyIterator) peek(r *Replica) (checkpoints.Key, bool) {
	for len(it.keys) == 0 {
		if it.remaining == 0 {
			return checkpoints.Key{}, false
		}
		for it.bucket = 0; it.remaining>>it.bucket&1 == 0; it.bucket++ {
		}
		it.remaining &^= 1 << it.bucket
		it.keys = slices.AppendSeq(it.keys[:0], maps.Keys(r.tracker.buckets[it.bucket]))
		slices.SortFunc(it.keys, checkpoints.Key.Compare)
	}
	return it.keys[0], true
}

func (it *keyIterator) step() { it.keys = it.keys[1:] }

// compareListed orders keys as keyIterator does.
func compareListed(a, b checkpoints.Key) int {
	return cmp.Or(cmp.Compare(bucketOf(a), bucketOf(b)), a.Compare(b))
}

// nextOut returns the initiator's next message, or nil.
func (r *Replica) nextOut(p *peer) []byte {
	x := p.out
	if x == nil {
		return nil
	}

	switch x.stage {
	case outBegin:
		x.stage = outWait
		x.began = r.tracker.seq
		x.gen = r.tracker.gen.id
		return begin{Gen: x.gen, Members: r.memberList(), Sums: r.tracker.sums}.encode()
	case outList:
		x.stage = outWant
		return r.nextKeyPage(x).encode()
	case outGive:
		if b := r.batch(kindGive, &x.send); b != nil {
			return b
		}
		x.stage = outList
		if x.last {
			x.stage = outEnd
		}
		return r.nextOut(p)
	case outEnd:
		x.stage = outDone
		if x.theirs.Differ == 0 {
			p.out = nil
		}
		return append([]byte{byte(kindEnd)}, r.tracker.gen.id[:]...)
	}
	return nil
}

func (r *Replica) nextKeyPage(x *outgoing) (m keyPage) {
	x.batch = x.batch[:0]
	for size := 64; ; x.iter.step() {
		k, ok := x.iter.peek(r)
		if !ok {
			m.Last = true
			x.last = true
			return m
		}
		e := r.tracker.entry(k)
		if e == nil || e.hidden() { // nil if compacted during the exchange
			continue
		}
		l := keySummary{k, e.isStable(), e.hash}
		size += l.size()
		if size > maxBatch {
			return m
		}
		m.Keys, x.batch = append(m.Keys, l), append(x.batch, k)
	}
}

// batch encodes as many queued states as fit in one message. It returns nil if none remain.
func (r *Replica) batch(as kind, send *sendQueue) []byte {
	var b []byte
	for len(send.keys) > 0 && len(b) <= maxBatch {
		c := send.next(r)
		if c.State.IsZero() { // compacted since it was queued
			send.markSent(c)
			continue
		}
		if b == nil {
			b = []byte{byte(as)}
		}
		before := len(b)
		b = c.append(b)
		if len(b) > maxBatch && before > 1 {
			return b[:before]
		}
		send.markSent(c)
	}
	return b
}

func (r *Replica) handleBegin(p *peer, b []byte) error {
	m, err := readBegin(b)
	switch {
	case err != nil:
		return err
	case p.in != nil:
		return errUnexpected
	}

	x := &incoming{began: r.tracker.seq, gen: r.tracker.gen.id, members: m.Members}
	x.reply = reply{Gen: r.tracker.gen.id, Members: r.memberList()}
	for i := range m.Sums {
		if m.Sums[i] != r.tracker.sums[i] {
			x.reply.Differ |= 1 << i
		}
	}

	x.iter.remaining = x.reply.Differ
	p.in = x
	return nil
}

// nextIn returns the responder's next message, or nil.
func (r *Replica) nextIn(p *peer) []byte {
	x := p.in
	if x == nil {
		return nil
	}

	switch x.stage {
	case inReply:
		x.stage = inWait
		return x.reply.encode()
	case inReturn:
		if b := r.batch(kindReturn, &x.send); b != nil {
			return b
		}
		x.stage = inWait
		return encodeWant(x.wanted)
	case inDone:
		p.in = nil
		return []byte{byte(kindDone)}
	}
	return nil
}

func (r *Replica) handleReply(p *peer, b []byte) error {
	m, err := readReply(b)
	x := p.out
	switch {
	case err != nil:
		return err
	case x == nil || x.stage != outWait:
		return errUnexpected
	}

	x.theirs = m
	x.iter.remaining = m.Differ
	x.stage = outList
	if m.Differ == 0 {
		x.stage = outEnd
		r.finishExchange(p, x.began, x.gen, m.Gen, 0, m.Members)
	}
	return nil
}

// handleKeys compares a page of the peer's keys with the local keys.
func (r *Replica) handleKeys(p *peer, b []byte) error {
	m, err := readKeys(b)
	if err != nil {
		return err
	}

	x := p.in
	if x == nil || x.stage != inWait || x.last || x.reply.Differ == 0 {
		return errUnexpected
	}

	for i, l := range m.Keys {
		if x.reply.Differ>>bucketOf(l.Key)&1 == 0 || i > 0 && compareListed(m.Keys[i-1].Key, l.Key) >= 0 {
			return fmt.Errorf("%w: keys are out of order", vclock.ErrMalformed)
		}
	}

	x.stage, x.last, x.send, x.wanted = inReturn, m.Last, sendQueue{}, make([]bool, len(m.Keys))
	for i, l := range m.Keys {
		x.wanted[i] = r.compare(x, l)
	}

	for m.Last {
		k, ok := x.iter.peek(r)
		if !ok {
			break
		}
		r.queueUnlisted(x, k)
		x.iter.step()
	}
	return nil
}

// compare advances to l, queues the local keys that the peer needs, and reports whether to request
// l.
func (r *Replica) compare(x *incoming, l keySummary) bool {
	for {
		k, ok := x.iter.peek(r)
		if !ok || compareListed(k, l.Key) > 0 {
			break
		}
		x.iter.step()
		if k != l.Key {
			r.queueUnlisted(x, k)
		}
	}

	e := r.tracker.entry(l.Key)
	if e == nil {
		return true
	}
	if e.hash == l.Hash {
		return false
	}
	if e.stableAt > 0 && (e.deleted || !l.Stable) {
		x.unclean |= 1 << e.bucket
	}

	x.send.keys = append(x.send.keys, l.Key)
	return true
}

// queueUnlisted queues a local key that the peer did not list.
func (r *Replica) queueUnlisted(x *incoming, k checkpoints.Key) {
	e := r.tracker.entry(k)
	if e == nil || e.hidden() { // the peer's copy is also stable, or already removed
		return
	}
	if e.stableAt > 0 {
		x.unclean |= 1 << e.bucket
	}
	x.send.keys = append(x.send.keys, k)
}

func (r *Replica) handleWant(p *peer, b []byte) error {
	x := p.out
	if x == nil || x.stage != outWant {
		return errUnexpected
	}

	wanted, err := readWant(b, len(x.batch))
	if err != nil {
		return err
	}

	x.stage = outGive
	x.send = sendQueue{}
	for i, w := range wanted {
		if w {
			x.send.keys = append(x.send.keys, x.batch[i])
		}
	}
	return nil
}

func (r *Replica) handleReturn(p *peer, b []byte) error {
	if p.out == nil || p.out.stage != outWant {
		return errUnexpected
	}
	return r.mergeAll(p, b, &p.out.unclean)
}

func (r *Replica) handleGive(p *peer, b []byte) error {
	if p.in == nil || p.in.stage != inWait || p.in.reply.Differ == 0 {
		return errUnexpected
	}
	return r.mergeAll(p, b, &p.in.unclean)
}

func (r *Replica) mergeAll(p *peer, b []byte, unclean *uint64) error {
	all, err := readStates(b)
	if err == nil {
		err = r.check(all...)
	}
	if err != nil {
		return err
	}

	for _, c := range all {
		if e := r.tracker.entry(c.Key); e != nil && e.stableAt > 0 && (e.deleted || !c.Stable) {
			*unclean |= 1 << e.bucket
		}
		r.merge(p, c)
		r.progressReads(c.Key)
	}
	return nil
}

func (r *Replica) handleEnd(p *peer, b []byte) error {
	gen, err := readGeneration(b)
	x := p.in
	switch {
	case err != nil:
		return err
	case x == nil || x.stage != inWait || x.reply.Differ != 0 && !x.last:
		return errUnexpected
	}

	x.stage = inDone
	if x.reply.Differ == 0 {
		p.in = nil
	}

	r.finishExchange(p, x.began, x.gen, gen, x.unclean, x.members)
	return nil
}

func (r *Replica) handleDone(p *peer, b []byte) error {
	x := p.out
	if x == nil || x.stage != outDone || len(b) > 0 {
		return errUnexpected
	}
	p.out = nil
	r.finishExchange(p, x.began, x.gen, x.theirs.Gen, x.unclean, x.theirs.Members)
	return nil
}

// finishExchange records a completed exchange that started at sequence number began. ours and
// theirs are the two generations. unclean marks the buckets in which the peer had unstable garbage.
func (r *Replica) finishExchange(p *peer, began uint64, ours, theirs hash, unclean uint64, members []memberInfo) {
	p.exchanged = max(p.exchanged, began)
	r.recordMembers(p, members)
	agreed := !r.cfg.rules.On(rules.CompactGenerations) || ours == theirs
	if r.tracker.gen.known() && ours == r.tracker.gen.id && agreed {
		for i := range p.clean {
			if unclean>>i&1 == 0 {
				p.clean[i] = max(p.clean[i], began)
			}
		}
	}

	p.due = r.now.Add(r.cfg.Interval)
	if r.cfg.Self.ID > p.ID {
		p.due = p.due.Add(r.cfg.Interval / 2)
	}

	r.compact()
	r.recordDrain(p, began)
	r.markAcked(p, func(c *pendingWrite) bool { return c.seq <= began })
	r.progress()
}
