package checkpointsync

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// watermarkJob is a job that saves one key in a simulated cluster with an arbiter. Members fail in
// any combination. A complete read must return the last acknowledged write or a later one. Once disks
// are lost, that holds only for reads and writes that do not list the arbiter as missing.
type watermarkJob struct {
	*workload
	register    Watermark
	arbiterDown bool
	sent, acked Watermark
	recorded    Watermark // the last acknowledged write that did not miss the arbiter
	counts      map[string]int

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
	j.sent.N++
	k, w := keyOf(0), j.sent
	put := checkpoints.Put{
		Key: k, Token: w.Token, Writer: w.Writer, N: w.N, Data: []byte{1}, Context: p.Store().State(k).Context,
	}
	try := func(want peers.Confirmation, steps int) (peers.Receipt, error) {
		var o outcome
		j.await(steps, &o.done, p.Put(put, 0, want, func(r peers.Receipt, err error) { o = outcome{r, err, true} }))
		j.flush(p)
		return o.Receipt, o.err
	}
	s := p.StartPut(put, peers.Auto)
	for s.Step() != Finished {
		switch s.Step() {
		case TryStoreAll:
			s.Advance(try(peers.All, 3))
		case StoreWanted:
			s.Advance(try(peers.Auto, 15))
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
	if j.acked = s.Watermark(); j.register != j.acked {
		j.counts["puts without the arbiter"]++
	}
	if !slices.Contains(r.Missing, peers.Arbiter) {
		j.recorded = j.acked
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
	mark, done := LoadedWatermark{Watermark: j.register}, false
	if j.arbiterDown {
		mark = LoadedWatermark{Unavailable: true}
	}
	j.await(15, &done, p.ReadWithWatermark(keyOf(0), vclock.Context{}, mark, func(f checkpoints.ReadResult) {
		want := j.acked
		if j.diskLost {
			want = j.recorded
		}
		switch done = true; {
		case j.diskLost && slices.Contains(f.Missing, peers.Arbiter):
		case f.Complete && !want.reachedBy(f.View):
			j.fail("%s: complete read found %+v, want at least %+v", p.ID, f.View.Winner, want)
		case f.Lost && j.diskLost:
			j.counts["lost disks"]++
		case f.Lost && j.disks != nil:
			j.fail("%s: reported a loss although all disks are intact", p.ID)
		case f.Lost:
			j.counts["losses"]++
		case f.Complete && j.arbiterDown:
			j.counts["reads without the arbiter"]++
		}
	}))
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
					j.stop(q)
					if j.losesDisks && j.rand.IntN(4) > 0 {
						delete(j.disks, q.ID)
						j.diskLost = true
					}
					j.start(q.Member, q.applied)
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
	skipUnderRace(t)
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
		"one-site", "two-sites", "all", "losses", "lost disks", "puts without the arbiter", "reads without the arbiter",
	} {
		if total[what] < 10 {
			t.Errorf("too few of %q: %v", what, total)
		}
	}
}

func TestWatermarksFailWithoutEachRule(t *testing.T) {
	skipUnderRace(t)
	for name, tt := range map[string]struct {
		disks, losesDisks, oncePerToken bool
		without                         rules.Set
	}{
		"watermarks in memory":          {without: rules.Without(rules.ReadWatermark)},
		"watermarks with disks":         {disks: true, without: rules.Without(rules.ReadWatermark)},
		"each site without the arbiter": {disks: true, without: rules.Without(rules.ReadEachSite)},
		"raise although all have disks": {
			disks: true, losesDisks: true, without: rules.Without(rules.PutWatermark),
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
