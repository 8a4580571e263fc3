package topics

import (
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
)

func TestLimitsRejectOutOfRangeValues(t *testing.T) {
	good := DefaultLimits()
	if err := errors.Join(good.Validate(), good.ValidateTotals(DefaultTopics, DefaultTotal)); err != nil {
		t.Errorf("the defaults: got %v", err)
	}
	for field, change := range map[string]func(*Limits, *int, *uint64){
		"Messages":      func(b *Limits, _ *int, _ *uint64) { b.Messages = -1 },
		"Bytes":         func(b *Limits, _ *int, _ *uint64) { b.Bytes = MaxPayload },
		"Age":           func(b *Limits, _ *int, _ *uint64) { b.Age = time.Millisecond },
		"MaxTopics":     func(_ *Limits, topics *int, _ *uint64) { *topics = 1 << 20 },
		"MaxTopicBytes": func(b *Limits, _ *int, total *uint64) { *total = b.Bytes - 1 },
	} {
		b, topics, total := DefaultLimits(), DefaultTopics, uint64(DefaultTotal)
		change(&b, &topics, &total)
		invalid, ok := errors.AsType[*leases.InvalidError](errors.Join(b.Validate(), b.ValidateTotals(topics, total)))
		if !ok || invalid.Field != field || invalid.Want == "" {
			t.Errorf("%s: got %v, want an error with the valid range", field, invalid)
		}
	}
}
