package arbiter_test

import (
	"errors"
	"testing"

	"github.com/coordd/coordd/arbiter"
)

func TestOnlyOneNameClaimsTheFirstBootstrap(t *testing.T) {
	s := arbiter.NewMemory()
	for _, step := range []struct {
		name string
		want error
	}{{"prod", nil}, {"prdo", arbiter.ErrNameUnknown}, {"prod", nil}} {
		if err := arbiter.ClaimBootstrap(t.Context(), s, step.name); !errors.Is(err, step.want) {
			t.Errorf("%s: got %v, want %v", step.name, err, step.want)
		}
	}
}
