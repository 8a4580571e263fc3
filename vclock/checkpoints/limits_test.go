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
	for field, mutate := range map[string][]func(*Limits){
		"Value": {
			func(b *Limits) { b.Value = 0 }, func(b *Limits) { b.Value = -1 },
			func(b *Limits) { b.Value = MaxValue + 1 },
		},
		"Lease": {func(b *Limits) { b.Lease = MaxValue - 1 }},
		"Total": {func(b *Limits) { b.Total = b.Lease - 1 }, func(b *Limits) { b.Total = 1 << 60 }},
		"Siblings": {
			func(b *Limits) { b.Siblings = 0 }, func(b *Limits) { b.Siblings = MaxSiblings + 1 },
		},
	} {
		for _, f := range mutate {
			b := DefaultLimits()
			f(&b)
			var invalid *leases.InvalidError
			if err := b.Validate(); !errors.As(err, &invalid) || invalid.Field != field {
				t.Errorf("%s: %+v: got %v", field, b, err)
			}
		}
	}
}
