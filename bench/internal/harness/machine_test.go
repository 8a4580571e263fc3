package harness

import "testing"

func TestParseBusySkipsIdleTime(t *testing.T) {
	const stat = "cpu  100 10 20 9000 800 3 4 5 77 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n"
	if got, want := parseBusy(stat), (100+10+20+3+4+5)*Tick; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	if got := parseBusy(""); got != 0 {
		t.Errorf("empty input: got %v, want 0", got)
	}
}
