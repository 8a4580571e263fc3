package checkpointsync

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// watermarkJob is a job that saves one key in a simulated cluster with an arbiter. Members fail in
// any combination. A complete read must return the last acknowledged write or a later one.
type watermarkJob struct {
	*workload
	register    Watermark
	arbiterDown bool
	sent, acked Watermark
	ackedLost   bool // by all members, so a later put that is not acknowledged is no copy of it
	counts      map[string]int

	want         peers.Confirmation
	whileStoring func() // if not nil, runs while a put waits for the wanted confirmation

	losesDisks   bool // members may restart with empty disks
	diskLost     bool
	oncePerToken bool // fault: only the first write of a token raises the watermark
}

func newWatermarkJob(t testing.TB, seed uint64, disks bool, without rules.Set) *watermarkJob {
	s := newWorkloadWith(t, seed, func(w *cluster) {
		if w.without, w.unmodeled = without, true; disks {
			w.enableDisks()
		}
	}, topologies[seed%4]...)
	s.run(DefaultInterval * 2)
	return &watermarkJob{
		workload: s, sent: Watermark{Token: 1, Writer: checkpoints.Writer{1}}, counts: map[string]int{},
		want: peers.Auto,
	}
}

// await runs an operation for a limited number of steps.
func (j *watermarkJob) await(steps int, done *bool, cancel func()) {
	for ; steps > 0 && !*done; steps-- {
		j.step()
	}
	cancel()
}

// save performs the steps of a put.
func (j *watermarkJob) save(p *proc) {
	j.ackedLost = !j.ackedSurvives()
	j.sent.N++
	k, w := keyOf(0), j.sent
	put := checkpoints.Put{
		Key: k, Token: w.Token, Writer: w.Writer, N: w.N, Data: []byte{1}, Context: p.Store().State(k).Context,
	}
	try := func(want peers.Confirmation, steps int) (peers.Receipt, error) {
		var o outcome
		cancel := p.Put(put, nil, 0, want, func(r peers.Receipt, err error) { o = outcome{r, err, true} })
		if j.whileStoring != nil && !o.done {
			j.whileStoring()
		}
		j.await(steps, &o.done, cancel)
		j.flush(p)
		return o.Receipt, o.err
	}
	s := p.StartPut(put, j.want)
	for s.Step() != Finished {
		switch s.Step() {
		case TryStoreAll:
			s.Advance(try(peers.All, 3))
		case StoreWanted:
			s.Advance(try(j.want, 15))
		case Recheck:
			var o outcome
			j.await(3, &o.done, s.Recheck(func(err error) { o = outcome{err: err, done: true} }))
			s.Advance(peers.Receipt{}, o.err)
		case RaiseWatermark, TryRaise:
			s.Advance(peers.Receipt{}, j.raise(s))
		default: // the job's token is always current, and it deletes nothing
			s.Advance(peers.Receipt{}, nil)
		}
	}
	r, err := s.Result()
	if err != nil {
		return
	}
	if j.acked, j.ackedLost = s.Watermark(), false; j.register != j.acked {
		j.counts["puts without the arbiter"]++
	}
	j.counts[r.Confirmed.String()]++
}

func (j *watermarkJob) raise(s *PutSequence) error {
	if j.oncePerToken && j.register.Token == s.Watermark().Token {
		return nil
	}
	if j.arbiterDown {
		return errors.New("the arbiter is down")
	}
	must, err := s.MustRaise(j.register)
	if must {
		j.register = s.Watermark()
	}
	return err
}

func (j *watermarkJob) restore(p *proc) {
	watermark, done := LoadedWatermark{Watermark: j.register}, false
	if j.arbiterDown {
		watermark = LoadedWatermark{Unavailable: true}
	}
	j.await(15, &done, p.ReadWithWatermark(keyOf(0), vclock.Context{}, watermark, func(f checkpoints.ReadResult) {
		switch done = true; {
		case f.Complete && !j.acked.reachedBy(f.View):
			j.fail("%s: complete read found %+v, want at least %+v", p.ID, f.View.Winner, j.acked)
		case j.missesAcked(f):
			j.fail("%s: a put after n=%d would lose to %+v", p.ID, f.View.N, j.acked)
		case f.MinToken != 0 && !f.Lost && f.Orders(j.sent.Token):
			j.counts["incomplete reads that order a put"]++
		case f.Lost && j.diskLost:
			j.counts["lost disks"]++
		case f.Lost && j.disks != nil:
			j.fail("%s: reported a loss although all disks are intact", p.ID)
		case f.Lost:
			j.counts["losses"]++
		}
	}))
}

// missesAcked reports whether f lets a new writer put below an acknowledged write that a member still has.
func (j *watermarkJob) missesAcked(f checkpoints.ReadResult) bool {
	return j.acked.Token == j.sent.Token && f.Orders(j.acked.Token) && f.View.N < j.acked.N && j.ackedSurvives()
}

func (j *watermarkJob) ackedSurvives() bool {
	has := func(p *proc) bool { return j.acked.reachedBy(checkpoints.NewView(keyOf(0), p.Store().State(keyOf(0)))) }
	return !j.ackedLost && slices.ContainsFunc(j.procs, has)
}

func (j *watermarkJob) restartProc(p *proc, loseDisk bool) *proc {
	j.stop(p)
	if loseDisk {
		delete(j.disks, p.ID)
		j.diskLost = true
	}
	return j.start(p.Member, p.applied)
}

func (j *watermarkJob) runRandom() error {
	p := j.randomProc()
	for range 60 {
		switch j.rand.IntN(12) {
		case 0:
			j.injectFault()
		case 1: // some members restart together
			for _, q := range slices.Clone(j.procs) {
				if j.rand.IntN(3) > 0 {
					j.restartProc(q, j.losesDisks && j.rand.IntN(4) > 0)
				}
			}
			p = j.randomProc()
		case 2:
			j.arbiterDown = j.rand.IntN(3) == 0
		case 3:
			j.sent, p = Watermark{Token: j.sent.Token + 1, Writer: j.sent.Writer}, j.randomProc()
		case 4:
			j.split(j.rand.IntN(2) == 0)
		case 5, 6, 7:
			j.restore(j.randomProc())
		default:
			j.save(j.proc(p.ID))
		}
	}
	return j.failed
}

func TestWatermarksPreventStaleCompleteReads(t *testing.T) {
	race.SkipSlow(t)
	total := map[string]int{}
	for seed := range tier.Seeds(t, 300, 3000) {
		j := newWatermarkJob(t, seed, seed/4%3 > 0, rules.Set{})
		j.losesDisks = seed/4%3 == 2
		if err := j.runRandom(); err != nil {
			t.Fatal(err)
		}
		for what, n := range maps.All(j.counts) {
			total[what] += n
		}
	}
	for _, what := range []string{
		"one-site", "two-sites", "all", "losses", "lost disks", "puts without the arbiter",
		"incomplete reads that order a put",
	} {
		if total[what] < 10 {
			t.Errorf("too few of %q: %v", what, total)
		}
	}
}

// rejoinDuringPut lets a confirm a put, lose its disk, and get the previous value from b, all before b
// confirms. The writer does not notice. Then only a keeps its disk.
func rejoinDuringPut(t *testing.T, seed uint64, without rules.Set) *watermarkJob {
	j := newWatermarkJob(t, seed*4+3, true, without)
	w, a, b := j.procs[0], j.procs[1], j.procs[2]
	has := func(p *proc) bool { return !p.Store().State(keyOf(0)).IsZero() }
	j.want = peers.All
	j.save(w)
	j.cut[pair(w.ID, b.ID)], j.cut[pair(a.ID, b.ID)] = true, true
	j.whileStoring = func() {
		j.until("a confirms", func() bool { return w.writes[0].acked[a.ID] })
		j.whileStoring, j.cut[pair(w.ID, a.ID)] = nil, true
		a = j.restartProc(a, true)
		delete(j.cut, pair(a.ID, b.ID))
		j.until("a has the previous value", func() bool { return has(a) })
		j.cut[pair(a.ID, b.ID)] = true
		delete(j.cut, pair(w.ID, b.ID))
		j.until("b confirms", func() bool { return len(w.writes) == 0 })
	}
	if j.save(w); j.acked.N != 2 {
		t.Fatalf("seed %d: the second put was not acknowledged: %v", seed, j.failed)
	}
	j.restartProc(w, true)
	j.restartProc(b, true)
	j.split(true)
	j.run(4 * DefaultInterval)
	j.restore(a)
	return j
}

func TestMemberThatRejoinsDuringPutIsNoCopy(t *testing.T) {
	for seed := range uint64(10) {
		if j := rejoinDuringPut(t, seed, rules.Set{}); j.failed != nil || j.counts["lost disks"] != 1 {
			t.Errorf("seed %d: got %v and %v, want a reported loss", seed, j.failed, j.counts)
		}
		if j := rejoinDuringPut(t, seed, rules.Without(rules.PutRecheck)); j.failed == nil {
			t.Errorf("seed %d: the restore was right without the recheck", seed)
		}
	}
}

func TestWatermarksFailWithoutEachRule(t *testing.T) {
	race.SkipSlow(t)
	for name, tt := range map[string]struct {
		disks, losesDisks, oncePerToken bool
		without                         rules.Set
	}{
		"watermarks in memory":        {without: rules.Without(rules.ReadWatermark)},
		"watermarks with disks":       {disks: true, without: rules.Without(rules.ReadWatermark)},
		"no read without the arbiter": {disks: true, losesDisks: true, without: rules.Without(rules.ReadArbiter)},
		"raise although all have disks": {
			disks: true, losesDisks: true, without: rules.Without(rules.PutWatermark),
		},
		"no put after a read that may miss a higher n": {
			disks: true, without: rules.Without(rules.ReadMinToken),
		},
		"raise for puts that a member lacks": {oncePerToken: true},
		"raise for each put at one site":     {disks: true, oncePerToken: true},
	} {
		t.Run(name, func(t *testing.T) {
			for seed := range uint64(400) {
				j := newWatermarkJob(t, seed, tt.disks, tt.without)
				j.oncePerToken, j.losesDisks = tt.oncePerToken, tt.losesDisks
				if err := j.runRandom(); err != nil {
					t.Log(err)
					return
				}
			}
			t.Error("no seed detected the fault")
		})
	}
}
