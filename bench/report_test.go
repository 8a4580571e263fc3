package main

import (
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

func TestTableIsAligned(t *testing.T) {
	var b strings.Builder
	table{{"what", "µs"}, {"one", "1"}, {"a longer one", "1234567"}}.write(&b)
	want := `
| what         |      µs |
|--------------|--------:|
| one          |       1 |
| a longer one | 1234567 |
`
	if got := "\n" + b.String(); got != want {
		t.Errorf("got:%s\nwant:%s", got, want)
	}
}

func TestNumberKeepsSignificantDigits(t *testing.T) {
	for x, want := range map[float64]string{0: "0", .0123: "0.0123", .5: "0.50", 9.94: "9.94", 12.34: "12.3", 99.4: "99.4", 99.9: "100", 123456.7: "123457"} {
		if got := number(x); got != want {
			t.Errorf("number(%v): got %q, want %q", x, got, want)
		}
	}
}

func TestRatesUseEachProcessDuration(t *testing.T) {
	driver, one, two := new(process), new(process), new(process)
	samples := map[*process]*Sample{
		driver: {Took: 2 * time.Second, Sample: harness.Sample{Steps: 40_000, P50: 1500 * time.Nanosecond}, CPU: time.Second, Mallocs: 200_000},
		one:    {Took: time.Second, CPU: 500 * time.Millisecond, Mallocs: 20_000},
		two:    {Took: 4 * time.Second, CPU: time.Second, Mallocs: 80_000},
	}
	got := scenario{}.result(samples, []*process{one, two}, driver, 3)
	want := Result{P50: 1.5, Rate: 20_000, ServerCPU: .375, ClientCPU: .25, ServerAllocs: 2, ClientAllocs: 5, BackgroundCPU: 3}
	if got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	embedded := scenario{row: row{embedded: true, kind: "renew"}, leases: 10}
	got = embedded.result(samples, []*process{one, driver}, driver, 0)
	want = Result{P50: 1.5, Rate: 200_000, ServerCPU: .05, ServerAllocs: .6}
	if got != want {
		t.Errorf("embedded: got %+v, want %+v", got, want)
	}
}

func TestFlagsAreChecked(t *testing.T) {
	for _, args := range []string{"-time 1ms", "-time 2h", "-rounds 0", "-conns 0", "-conns 513", "-leases 0", "-only (", "more", "-what"} {
		if s, err := parse(strings.Fields(args), t.Output()); err == nil {
			t.Errorf("%s: got %+v, want an error", args, s)
		}
	}
	s, err := parse([]string{"-quick", "-time", "1m", "-leases", "1000000"}, t.Output())
	if err != nil || s.time > time.Second || s.rounds != 1 || len(s.sizes()) != 1 {
		t.Errorf("quick: got %+v, %v", s, err)
	}
	if err := run(t.Context(), []string{"-only", "nothing"}, t.Output(), t.Output()); err == nil || !strings.Contains(err.Error(), "-list") {
		t.Errorf("no scenario: got %v, want an error that names -list", err)
	}
}
