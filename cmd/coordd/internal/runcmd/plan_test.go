package runcmd

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// december returns a time such as "03 02:00" in December 2026.
func december(t *testing.T, text string) time.Time {
	t.Helper()
	at, err := time.Parse("2006-01-02 15:04", "2026-12-"+text)
	if err != nil {
		t.Fatal(err)
	}
	return at
}

func mustParse(t *testing.T, expr string) *runs.Schedule {
	t.Helper()
	s, err := runs.ParseSchedule(expr)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// world runs a plan in virtual time. By default the job is nightly, and exists since 01 12:00.
type world struct {
	plan
	now, since time.Time
	uptime     time.Duration
	skew       time.Duration // of the scheduler's clock
	completed  []string      // as listed
	attempts   map[string]uint32
	failures   map[string]uint32 // how many attempts of a day fail
	tick       func()            // called before each decision
}

// run returns the attempts until end, each as the scheduled day and the true time.
func (w *world) run(end time.Time) string {
	var log []string
	for w.now.Before(end) {
		w.tick()
		job := runs.Job{Since: w.since, NextDue: w.schedule.Next(w.now)}
		for _, key := range w.completed {
			job.Recent = append(job.Recent, runs.Run{Key: key, Outcome: runs.Completed})
		}
		local := w.now.Add(w.skew)
		w.observe(job, local, w.uptime)
		due, at := w.next(local)
		if at.After(local) {
			w.now = w.now.Add(min(at.Sub(local), time.Hour))
			continue
		}
		day := due.Format("02")
		log = append(log, day+"@"+w.now.Format("02 15:04"))
		if w.attempts[day]++; w.attempts[day] > w.failures[day] {
			w.finish(due)
		} else {
			w.fail(due, w.attempts[day], local)
		}
	}
	return strings.Join(log, ", ")
}

func TestPlan(t *testing.T) {
	const year = 365 * 24 * time.Hour
	at := func(text string) time.Time { return december(t, text) }
	// once calls f when the true time first reaches text.
	once := func(w *world, text string, f func()) {
		w.tick = func() {
			if !w.now.Before(at(text)) {
				w.tick = func() {}
				f()
			}
		}
	}
	for _, c := range []struct {
		name, start, end string
		setUp            func(*world)
		want             string
	}{
		{"nothing from before the job", "01 12:00", "03 12:00", func(*world) {}, "02@02 02:00, 03@03 02:00"},
		{"start delay", "01 12:00", "02 12:00", func(w *world) { w.startDelay = 5 * time.Minute }, "02@02 02:05"},
		{
			"bounded catch-up in order", "09 12:00", "09 13:00", func(*world) {},
			"06@09 12:00, 07@09 12:00, 08@09 12:00, 09@09 12:00",
		},
		{"no catch-up", "09 12:00", "09 13:00", func(w *world) { w.catchUp = 0 }, "09@09 12:00"},
		{"nothing before a completed time", "09 12:00", "09 13:00", func(w *world) {
			w.completed = []string{"2026-12-07T02:00:00Z", "2027-01-01T02:00:00Z", "manual"}
		}, "08@09 12:00, 09@09 12:00"},
		{"nothing older than the retention", "09 12:00", "09 13:00", func(w *world) {
			w.schedule, w.since = mustParse(t, "0 2 5 */3 *"), w.since.Add(-year)
		}, ""},
		{
			"first start in an outage", "02 03:00", "02 12:00", func(w *world) {
				w.since, w.uptime = w.now, 2*time.Hour
			}, "02@02 03:00",
		},
		{
			"another schedule moves Since", "01 12:00", "02 12:00", func(w *world) {
				w.tick = func() { w.since = w.now }
			}, "02@02 02:00",
		},
		{
			"backoff up to the limit", "01 12:00", "03 12:00", func(w *world) { w.failures["02"] = 9 },
			"02@02 02:00, 02@02 02:01, 02@02 02:03, 02@02 02:07, 02@02 02:15, 03@03 02:00",
		},
		{
			"attempts at the other site", "01 12:00", "02 12:00", func(w *world) {
				w.failures["02"], w.attempts["02"] = 9, 3
			},
			"02@02 02:00, 02@02 02:08",
		},
		{
			"a retry precedes later times", "03 12:00", "03 13:00", func(w *world) { w.failures["02"] = 1 },
			"02@03 12:00, 02@03 12:01, 03@03 12:01",
		},
		{"retries fit before the next time", "01 12:00", "02 23:00", func(w *world) {
			w.failures["02"], w.retryDelay, w.maxAttempts = 9, year, 3
		}, "02@02 02:00, 02@02 10:00, 02@02 18:00"},
		{"suspend", "01 12:00", "09 13:00", func(w *world) {
			w.catchUp = 1
			once(w, "02 12:00", func() { w.now = at("09 12:00") })
		}, "02@02 02:00, 08@09 12:00, 09@09 12:00"},
		{"clock ahead, then corrected", "01 12:00", "03 12:00", func(w *world) {
			w.skew = year
			once(w, "02 12:00", func() { w.skew = 0 })
		}, "02@02 02:00, 03@03 02:00"},
		{"clock behind, then corrected", "01 12:00", "02 12:00", func(w *world) {
			w.skew = -year
			once(w, "01 13:00", func() { w.skew = 0 })
		}, "02@02 02:00"},
		{
			"clock set back", "01 12:00", "03 12:00", func(w *world) {
				once(w, "02 02:30", func() { w.skew = -2 * time.Hour })
			},
			"02@02 02:00, 03@03 04:00",
		},
	} {
		w := &world{
			plan: plan{schedule: mustParse(t, "0 2 * * *"), catchUp: 3, maxAttempts: 5, retryDelay: time.Minute},
			now:  at(c.start), since: at("01 12:00"), attempts: map[string]uint32{}, failures: map[string]uint32{},
			tick: func() {},
		}
		c.setUp(w)
		if got := w.run(at(c.end)); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func TestDefaultWait(t *testing.T) {
	for _, c := range []struct{ expr, now, want string }{
		{"0 2 * * *", "02 02:00", "24h0m0s"},
		{"0 2 * * *", "02 02:05", "23h55m0s"},
		{"0 2 * * *", "02 02:06", "5m0s"},
		{"0 2 * * *", "03 01:58", "2m0s"},
		{"5 0 2 * * *", "02 02:00", "24h0m5s"}, // an early start
	} {
		if got := fmt.Sprint(defaultWait(mustParse(t, c.expr), december(t, c.now))); got != c.want {
			t.Errorf("%q at %s: got %s, want %s", c.expr, c.now, got, c.want)
		}
	}
}

func TestPostponedTimeDoesNotDelayTheNext(t *testing.T) {
	p := plan{schedule: mustParse(t, "0 2 * * *"), catchUp: 3, maxAttempts: 5, retryDelay: time.Hour}
	p.after, p.notYet = december(t, "01 02:00"), december(t, "09 02:00")
	for _, step := range [][2]string{{"02 12:00", "02 13:00"}, {"03 01:30", "03 02:00"}} {
		p.postpone(december(t, "02 02:00"), december(t, step[0]))
		if _, at := p.next(december(t, step[0])); !at.Equal(december(t, step[1])) {
			t.Errorf("at %s: the next attempt is at %v, want %s", step[0], at, step[1])
		}
	}
}
