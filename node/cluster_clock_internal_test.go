package node

import (
	"testing"
	"time"
)

func TestTrustedClock(t *testing.T) {
	const behind, right, ahead = time.Hour, 2 * time.Hour, 3 * time.Hour
	for name, tt := range map[string]struct {
		bases        []time.Duration
		agreed, want time.Duration
	}{
		"a majority corrects the last one": {[]time.Duration{behind, right, right, right}, ahead, right},
		"alone after a pause":              {[]time.Duration{ahead}, right, right},
		"a right member is down":           {[]time.Duration{behind, behind, right}, right, right},
		"a tie after a cold start":         {[]time.Duration{right, right, ahead, ahead}, 0, right},
	} {
		if got, _ := (clockSample{bases: tt.bases, agreed: tt.agreed, members: 4}).trusted(); got != tt.want {
			t.Errorf("%s: got %v, want %v", name, got, tt.want)
		}
	}
}
