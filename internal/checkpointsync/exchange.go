package checkpointsync

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// An exchange lets each of two members have, at its end, at least what the other had at its
// beginning. One begins it:
//
//	begin   ->          the sums of its buckets
//	        <-  reply   which differ; where none does, the beginner is through
//	keys    ->          its keys of these, a part at a time
//	        <-  return  states that the beginner lacks, or has another one of
//	        <-  want    which of its own the other lacks, or has another one of
//	give    ->          those; then the next part
//	end     ->          the beginner has joined all; the other is through
//	        <-  done    the other has too; the beginner is through
//
// Each can be in two at once, one that it has begun and one that the other has.

// outgoing is an exchange that this member has begun.
type outgoing struct {
	stage outStage
	began uint64 // by events here
	era   hash   // here, at the beginning

	theirs  reply
	walk    walk
	batch   []checkpoints.Key // of the last list
	last    bool              // it was
	send    sending           // that the other wants
	unclean uint64
}

type outStage byte

const (
	outBegin outStage = iota
	outWait           // for the reply
	outList
	outWant // waits for the answer to a list
	outGive
	outEnd
	outDone // waits for it
)

// incoming is an exchange that the other has begun.
type incoming struct {
	stage inStage
	began uint64
	era   hash
	reply reply
	heard []known // the other's members

	walk    walk
	last    bool
	send    sending
	wanted  []bool
	unclean uint64
}

type inStage byte

const (
	inReply inStage = iota
	inWait          // for a list, states or the end
	inReturn
	inDone
)

// walk goes over the own keys of some buckets, in order of bucket and key.
type walk struct {
	left   uint64 // buckets to come, by bit
	bucket int
	keys   []checkpoints.Key // of the present one
}

// peek returns the key that the walk has come to.
func (w *walk) peek(r *Replica) (checkpoints.Key, bool) {
	for len(w.keys) == 0 {
		if w.left == 0 {
			return checkpoints.Key{}, false
		}
		for w.bucket = 0; w.left>>w.bucket&1 == 0; w.bucket++ {
		}
		w.left &^= 1 << w.bucket
		w.keys = w.keys[:0]
		for k := range r.buckets[w.bucket] {
			w.keys = append(w.keys, k)
		}
		slices.SortFunc(w.keys, checkpoints.Key.Compare)
	}
	return w.keys[0], true
}

func (w *walk) step() { w.keys = w.keys[1:] }

// compareListed orders keys as a walk does.
func compareListed(a, b checkpoints.Key) int {
	return cmp.Or(cmp.Compare(bucketOf(a), bucketOf(b)), a.Compare(b))
}

// nextOut is what an exchange that was begun here sends next.
func (r *Replica) nextOut(p *peer) []byte {
	x := p.out
	if x == nil {
		return nil
	}
	switch x.stage {
	case outBegin:
		x.stage, x.began, x.era = outWait, r.seq, r.era.id
		return begin{Era: x.era, Members: r.known(), Sums: r.sums}.encode()
	case outList:
		x.stage = outWant
		return r.list(x).encode()
	case outGive:
		if b := r.batch(kindGive, &x.send); b != nil {
			return b
		}
		if x.stage = outList; x.last {
			x.stage = outEnd
		}
		return r.nextOut(p)
	case outEnd:
		if x.stage = outDone; x.theirs.Differ == 0 {
			p.out = nil
		}
		return append([]byte{byte(kindEnd)}, r.era.id[:]...)
	}
	return nil
}

// list is the next part of the own keys.
func (r *Replica) list(x *outgoing) (m keys) {
	x.batch = x.batch[:0]
	for size := 64; ; x.walk.step() {
		k, ok := x.walk.peek(r)
		if !ok {
			m.Last, x.last = true, true
			return m
		}
		e := r.entry(k)
		if e == nil || e.hidden() { // or dropped meanwhile
			continue
		}
		l := listed{k, e.calm(), e.hash}
		if size += l.size(); size > maxBatch {
			return m
		}
		m.Listed, x.batch = append(m.Listed, l), append(x.batch, k)
	}
}

// batch is the states of the first of some keys, or a part of one; nil: none is left.
func (r *Replica) batch(as kind, send *sending) []byte {
	var b []byte
	for len(send.keys) > 0 && len(b) <= maxBatch {
		c := send.next(r)
		if c.State.IsZero() { // dropped meanwhile
			send.went(c)
			continue
		}
		if b == nil {
			b = []byte{byte(as)}
		}
		before := len(b)
		if b = c.append(b); len(b) > maxBatch && before > 1 {
			return b[:before]
		}
		send.went(c)
	}
	return b
}

// begun takes the beginning of an exchange.
func (r *Replica) begun(p *peer, b []byte) error {
	m, err := readBegin(b)
	switch {
	case err != nil:
		return err
	case p.in != nil:
		return errOrder
	}
	x := &incoming{began: r.seq, era: r.era.id, heard: m.Members}
	x.reply = reply{Era: r.era.id, Members: r.known()}
	for i := range m.Sums {
		if m.Sums[i] != r.sums[i] {
			x.reply.Differ |= 1 << i
		}
	}
	x.walk.left = x.reply.Differ
	p.in = x
	return nil
}

// nextIn is what an exchange that the other has begun sends next.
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

func (r *Replica) replied(p *peer, b []byte) error {
	m, err := readReply(b)
	x := p.out
	switch {
	case err != nil:
		return err
	case x == nil || x.stage != outWait:
		return errOrder
	}
	x.theirs, x.walk.left = m, m.Differ
	if x.stage = outList; m.Differ == 0 {
		x.stage = outEnd
		r.through(p, x.began, x.era, m.Era, 0, m.Members)
	}
	return nil
}

// listed compares a part of the other's keys with the own ones.
func (r *Replica) listed(p *peer, b []byte) error {
	m, err := readKeys(b)
	if err != nil {
		return err
	}
	x := p.in
	if x == nil || x.stage != inWait || x.last || x.reply.Differ == 0 {
		return errOrder
	}
	for i, l := range m.Listed {
		if x.reply.Differ>>bucketOf(l.Key)&1 == 0 || i > 0 && compareListed(m.Listed[i-1].Key, l.Key) >= 0 {
			return fmt.Errorf("%w: keys are out of order", vclock.ErrMalformed)
		}
	}
	x.stage, x.last, x.send, x.wanted = inReturn, m.Last, sending{}, make([]bool, len(m.Listed))
	for i, l := range m.Listed {
		x.wanted[i] = r.compare(x, l)
	}
	for m.Last {
		k, ok := x.walk.peek(r)
		if !ok {
			break
		}
		r.lacks(x, k)
		x.walk.step()
	}
	return nil
}

// compare reports whether a key that the other has listed is wanted.
func (r *Replica) compare(x *incoming, l listed) bool {
	for {
		k, ok := x.walk.peek(r)
		if !ok || compareListed(k, l.Key) > 0 {
			break
		}
		if x.walk.step(); k != l.Key {
			r.lacks(x, k)
		}
	}
	e := r.entry(l.Key)
	if e == nil {
		return true
	}
	if e.hash == l.Hash {
		return false
	}
	if e.settled > 0 && (e.dead || !l.Settled) {
		x.unclean |= 1 << e.bucket
	}
	x.send.keys = append(x.send.keys, l.Key)
	return true
}

// lacks takes an own key that the other has not listed.
func (r *Replica) lacks(x *incoming, k checkpoints.Key) {
	e := r.entry(k)
	if e == nil || e.hidden() { // the other has it settled too, or has dropped it
		return
	}
	if e.settled > 0 {
		x.unclean |= 1 << e.bucket
	}
	x.send.keys = append(x.send.keys, k)
}

// wanted takes which of the listed keys the other wants.
func (r *Replica) wanted(p *peer, b []byte) error {
	x := p.out
	if x == nil || x.stage != outWant {
		return errOrder
	}
	wanted, err := readWant(b, len(x.batch))
	if err != nil {
		return err
	}
	x.stage, x.send = outGive, sending{}
	for i, w := range wanted {
		if w {
			x.send.keys = append(x.send.keys, x.batch[i])
		}
	}
	return nil
}

// returned takes states from who has answered a list.
func (r *Replica) returned(p *peer, b []byte) error {
	if p.out == nil || p.out.stage != outWant {
		return errOrder
	}
	return r.joinAll(p, b, &p.out.unclean)
}

// given takes states from who has begun the exchange.
func (r *Replica) given(p *peer, b []byte) error {
	if p.in == nil || p.in.stage != inWait || p.in.reply.Differ == 0 {
		return errOrder
	}
	return r.joinAll(p, b, &p.in.unclean)
}

func (r *Replica) joinAll(p *peer, b []byte, unclean *uint64) error {
	all, err := readStates(b)
	if err == nil {
		err = r.check(all...)
	}
	if err != nil {
		return err
	}
	for _, c := range all {
		if e := r.entry(c.Key); e != nil && e.settled > 0 && (e.dead || !c.Settled) {
			*unclean |= 1 << e.bucket
		}
		r.take(p, c)
		r.progressReads(c.Key)
	}
	return nil
}

// ended says that the other has joined all that it lacked.
func (r *Replica) ended(p *peer, b []byte) error {
	era, err := readEra(b)
	x := p.in
	switch {
	case err != nil:
		return err
	case x == nil || x.stage != inWait || x.reply.Differ != 0 && !x.last:
		return errOrder
	}
	if x.stage = inDone; x.reply.Differ == 0 {
		p.in = nil
	}
	r.through(p, x.began, x.era, era, x.unclean, x.heard)
	return nil
}

func (r *Replica) done(p *peer, b []byte) error {
	x := p.out
	if x == nil || x.stage != outDone || len(b) > 0 {
		return errOrder
	}
	p.out = nil
	r.through(p, x.began, x.era, x.theirs.Era, x.unclean, x.theirs.Members)
	return nil
}

// through notes that an exchange is through that began at event began, here in era ours,
// there in era theirs. What was shown was shown after it began.
func (r *Replica) through(p *peer, began uint64, ours, theirs hash, unclean uint64, heard []known) {
	p.exchanged = max(p.exchanged, began)
	r.hear(p, heard)
	if r.era.known() && ours == r.era.id && (ours == theirs || r.cfg.without.eras) {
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
	r.settle()
	r.left(p, began)
	r.joined(p, func(c *claim) bool { return c.seq <= began })
	r.progress()
}
