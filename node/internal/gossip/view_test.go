package gossip

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

func newTestView() (*view, *counters) {
	counts := &counters{}
	return newView(example(), counts), counts
}

func actor(n int) (a [16]byte) {
	binary.BigEndian.PutUint64(a[8:], uint64(n)+1)
	return a
}

// Messages can be delayed, duplicated and reordered (memberlist's queue is LIFO).
func TestMergesCommute(t *testing.T) {
	const seed = 1
	r := rand.New(rand.NewPCG(seed, 0))
	var all []digest
	for a := range 5 {
		for n := range 20 {
			all = append(all, digest{actor: actor(a), changes: uint64(n) + 1, hash: r.Uint64()})
		}
	}
	for range 50 {
		shuffled := append(slices.Clone(all), all[:r.IntN(len(all))]...)
		r.Shuffle(len(shuffled), func(i, j int) { shuffled[i], shuffled[j] = shuffled[j], shuffled[i] })
		v, _ := newTestView()
		for len(shuffled) > 0 {
			n := 1 + r.IntN(len(shuffled))
			v.merge(shuffled[:n])
			shuffled = shuffled[n:]
		}
		for a := range 5 {
			if got, want := v.digests[actor(a)], all[a*20+19]; got != want {
				t.Fatalf("seed %d: actor %d: got %v, want %v", seed, a, got, want)
			}
		}
	}
}

func TestNewerDigestReplacesPendingBroadcast(t *testing.T) {
	v, _ := newTestView()
	for n := range 100 {
		v.set(uint64(n))
	}
	v.set(99) // no change
	v.merge([]digest{{actor: actor(1), changes: 1}, {actor: actor(2), changes: 1}})
	v.merge([]digest{{actor: actor(1), changes: 3}})
	v.merge([]digest{{actor: actor(1), changes: 2}}) // late
	if got := len(v.pending); got != 3 {
		t.Errorf("%d broadcasts wait, want one for each of 3 actors", got)
	}
	newest := map[[16]byte]uint64{}
	for _, b := range v.broadcasts(3, 1400) {
		digests, err := decodeDigests(b)
		if err != nil || len(digests) != 1 || len(b) != 1+digestBytes {
			t.Fatalf("a broadcast of %d bytes: %v, %v", len(b), digests, err)
		}
		newest[digests[0].actor] = digests[0].changes
	}
	if newest[v.self.Actor] != 100 || newest[actor(1)] != 3 || newest[actor(2)] != 1 {
		t.Errorf("got %v, want changes 100, 3 and 1", newest)
	}
}

func TestBroadcastsRespectSizeAndRetransmitLimits(t *testing.T) {
	v, _ := newTestView()
	v.markAlive("n1", "127.0.0.1:1", v.self)
	v.markAlive("n2", "127.0.0.1:2", example())
	for n := range 100 {
		v.merge([]digest{{actor: actor(n), changes: 1}})
	}
	const overhead, limit = 3, 1000
	sent := map[string]int{}
	for round := 0; len(v.pending) > 0 && round < 100; round++ {
		bytes := 0
		for _, b := range v.broadcasts(overhead, limit) {
			bytes += overhead + len(b)
			sent[string(b)]++
		}
		if bytes > limit || bytes == 0 {
			t.Fatalf("%d bytes in a packet of %d", bytes, limit)
		}
		if round == 3 && len(sent) != 100 { // 27 fit
			t.Errorf("%d of 100 were sent in 4 packets: new ones do not come first", len(sent))
		}
	}
	for b, n := range sent {
		if n != retransmit {
			t.Errorf("%x was sent %d times, want %d", b, n, retransmit)
		}
	}
	v.set(1)
	for _, limit := range []int{-1, 0, digestBytes + overhead} {
		if got := v.broadcasts(overhead, limit); len(got) != 0 {
			t.Errorf("limit %d: got %d messages, want none", limit, len(got))
		}
	}
	if got := v.broadcasts(overhead, 1+digestBytes+overhead); len(got) != 1 {
		t.Errorf("got %d messages, want the one that just fits", len(got))
	}
}

func TestRemoteDigestCannotReplaceLocalHash(t *testing.T) {
	v, _ := newTestView()
	v.markAlive("n1", "127.0.0.1:1", v.self)
	v.set(5)
	v.merge([]digest{{actor: v.self.Actor, changes: 1000, hash: 6}})
	if h := v.hints()[0]; h.Hash != 5 || h.Changes != 1 {
		t.Errorf("got %+v, want the local hash 5 after 1 change", h)
	}
}

func TestDigestsAreBounded(t *testing.T) {
	v, counts := newTestView()
	m := example()
	m.Actor = actor(0)
	v.markAlive("n2", "127.0.0.1:2", m)
	for n := range 3 * maxDigests {
		v.merge([]digest{{actor: actor(n), changes: 1}})
		if len(v.digests) > maxDigests {
			t.Fatalf("%d digests, want at most %d", len(v.digests), maxDigests)
		}
	}
	if _, ok := v.digests[actor(0)]; !ok {
		t.Error("the digest of a member that is alive was forgotten")
	}
	if got := counts.dropped.Load(); got != 0 {
		t.Errorf("dropped %d digests instead of evicting old ones", got)
	}
	if b := encodeDigests(v.known()...); len(b) > 1+maxDigests*digestBytes {
		t.Errorf("an exchange carries %d bytes", len(b))
	} else if _, err := decodeDigests(b); err != nil {
		t.Error(err)
	}
}

func TestMissingAreBounded(t *testing.T) {
	v, _ := newTestView()
	for n := range 2 * maxMissing {
		name := fmt.Sprint("n", n)
		v.markAlive(name, fmt.Sprintf("127.0.0.1:%d", n), example())
		v.markMissing(name)
		v.markMissing(name)
	}
	if got := len(v.missing); got != maxMissing {
		t.Errorf("%d missing members are remembered, want %d", got, maxMissing)
	}
	if got := len(v.members); got != 0 {
		t.Errorf("%d are alive, want none", got)
	}
	for name, f := range v.missing {
		f.tries = maxTries - 1
		v.missing[name] = f
	}
	if got := v.rejoinTargets(nil); len(got) != maxMissing {
		t.Errorf("got %d targets at the last try, want %d", len(got), maxMissing)
	}
	if got := v.rejoinTargets(nil); len(got) != 0 || len(v.missing) != 0 {
		t.Errorf("got %d targets after %d tries", len(got), maxTries)
	}
}

func TestRejoinTargetsExcludeLiveMembers(t *testing.T) {
	v, _ := newTestView()
	v.markAlive("n2", "127.0.0.1:2", example())
	v.markAlive("n3", "127.0.0.1:3", example())
	v.markMissing("n3")
	got := v.rejoinTargets([]string{"127.0.0.1:2", "127.0.0.1:4", "127.0.0.1:4"})
	if want := []string{"127.0.0.1:4", "127.0.0.1:3"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	v.markAlive("n3", "127.0.0.1:33", example()) // elsewhere
	if got := v.rejoinTargets(nil); len(got) != 0 {
		t.Errorf("got %q, want none: n3 is back", got)
	}
}

// memberlist uses a message's buffer again as soon as NotifyMsg has returned.
func TestNotifyMsgDoesNotRetainBuffer(t *testing.T) {
	v, counts := newTestView()
	d := delegate{view: v, counts: counts}
	b := encodeDigests(digest{actor: actor(1), changes: 1, hash: 7})
	want := slices.Clone(b)
	d.NotifyMsg(b)
	for i := range b {
		b[i] = 0xff
	}
	if got := v.broadcasts(3, 1400); v.digests[actor(1)].hash != 7 || len(got) != 1 || !slices.Equal(got[0], want) {
		t.Errorf("got %v and broadcasts %x, want hash 7 and %x", v.digests, got, want)
	}
	d.NotifyMsg([]byte("nonsense"))
	if got := counts.rejected.Load(); got != 1 {
		t.Errorf("rejected: got %d, want 1", got)
	}
}

func TestChangesCoalesce(t *testing.T) {
	v, _ := newTestView()
	for n := range 10 { // nobody reads: must not block
		v.markAlive(fmt.Sprint("n", n), "127.0.0.1:1", example())
		v.merge([]digest{{actor: actor(n), changes: 1}})
	}
	<-v.changed
	select {
	case <-v.changed:
		t.Error("unread changes were signaled twice")
	default:
	}
}
