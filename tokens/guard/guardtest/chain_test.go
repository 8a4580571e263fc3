package guardtest

import (
	"slices"
	"testing"

	"github.com/coordd/coordd/tokens"
)

func TestChain(t *testing.T) {
	for _, tt := range []struct {
		name   string
		note   func(*VersionChain)
		want   []tokens.Token
		failed bool
	}{
		{name: "nothing", note: func(*VersionChain) {}},
		{
			name: "answers out of order", want: []tokens.Token{5, 7, 6},
			note: func(c *VersionChain) {
				c.Record("k", "b", "c", 6)
				c.Record("k", "a", "b", 7)
				c.Record("k", "", "a", 5)
			},
		},
		{
			name: "another key", want: []tokens.Token{5},
			note: func(c *VersionChain) { c.Record("k", "", "a", 5); c.Record("l", "a", "b", 6) },
		},
		{
			name: "one replaced twice", want: []tokens.Token{5, 7}, failed: true,
			note: func(c *VersionChain) {
				c.Record("k", "", "a", 5)
				c.Record("k", "a", "b", 6)
				c.Record("k", "a", "c", 7)
			},
		},
		{
			name: "one is missing", want: []tokens.Token{5}, failed: true,
			note: func(c *VersionChain) { c.Record("k", "", "a", 5); c.Record("k", "b", "c", 6) },
		},
		{
			name: "without a condition",
			note: func(c *VersionChain) {
				c.Record("k", "", "a", 5)
				c.RecordUnconditional("k")
				c.Record("k", "x", "b", 6)
			},
		},
	} {
		var c VersionChain
		tt.note(&c)
		r := &recorder{TB: t}
		if got := c.Tokens(r, "k"); !slices.Equal(got, tt.want) || r.Failed() != tt.failed {
			t.Errorf("%s: got %v, failed: %v; want %v, %v", tt.name, got, r.Failed(), tt.want, tt.failed)
		}
	}
}
