package httpguard

import (
	"context"
	"testing"

	"github.com/coordd/coordd/tokens/guard"
)

func TestDrainRemovesFinishedRequests(t *testing.T) {
	d := &drain{scopes: map[string]map[*entry]struct{}{}}
	f := guard.Fence{Scope: "a", Token: 5}
	ctx, first := d.register(t.Context(), f)
	_, second := d.register(t.Context(), f)
	d.unregister(f.Scope, first)
	if context.Cause(ctx) == nil || len(d.scopes["a"]) != 1 {
		t.Errorf("after the first request: cause %v, %d entries; want a cause and 1 entry",
			context.Cause(ctx), len(d.scopes["a"]))
	}
	d.unregister(f.Scope, second)
	if len(d.scopes) != 0 {
		t.Errorf("entries remain after all requests: %v", d.scopes)
	}
}
