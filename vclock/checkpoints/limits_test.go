package checkpoints

import (
	"errors"
	"testing"

	"github.com/coordd/coordd/leases"
)

func TestLimitsRejectOutOfRangeValues(t *testing.T) {
	if err := DefaultLimits().Validate(); err != nil {
		t.Error(err)
	}
	for flag, mutate := range map[string][]func(*Limits){
		"--checkpoint-value-bytes": {
			func(b *Limits) { b.Value = 0 }, func(b *Limits) { b.Value = -1 },
			func(b *Limits) { b.Value = MaxValue + 1 },
		},
		"--checkpoint-lease-bytes": {func(b *Limits) { b.Lease = MaxValue - 1 }},
		"--checkpoint-total-bytes": {func(b *Limits) { b.Total = b.Lease - 1 }, func(b *Limits) { b.Total = 1 << 60 }},
		"--checkpoint-siblings": {
			func(b *Limits) { b.Siblings = 0 }, func(b *Limits) { b.Siblings = MaxSiblings + 1 },
		},
	} {
		for _, f := range mutate {
			b := DefaultLimits()
			f(&b)
			var invalid *leases.InvalidError
			if err := b.Validate(); !errors.As(err, &invalid) || invalid.Field != flag {
				t.Errorf("%s: %+v: got %v", flag, b, err)
			}
		}
	}
}
