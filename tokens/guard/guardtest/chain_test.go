package guardtest

import (
	"slices"
	"testing"

	"github.com/coordd/coordd/tokens"
)

func TestVersionChainOrdersWrites(t *testing.T) {
	for _, tt := range []struct {
		name   string
		record func(*VersionChain)
		want   []tokens.Token
		failed bool
	}{
		{name: "nothing", record: func(*VersionChain) {}},
		{
			name: "responses out of order", want: []tokens.Token{5, 7, 6},
			record: func(c *VersionChain) {
				c.Record("k", "b", "c", 6)
				c.Record("k", "a", "b", 7)
				c.Record("k", "", "a", 5)
			},
		},
		{
			name: "another key", want: []tokens.Token{5},
			record: func(c *VersionChain) { c.Record("k", "", "a", 5); c.Record("l", "a", "b", 6) },
		},
		{
			name: "version replaced twice", want: []tokens.Token{5, 7}, failed: true,
			record: func(c *VersionChain) {
				c.Record("k", "", "a", 5)
				c.Record("k", "a", "b", 6)
				c.Record("k", "a", "c", 7)
			},
		},
		{
			name: "missing write", want: []tokens.Token{5}, failed: true,
			record: func(c *VersionChain) { c.Record("k", "", "a", 5); c.Record("k", "b", "c", 6) },
		},
		{
			name: "without a condition",
			record: func(c *VersionChain) {
				c.Record("k", "", "a", 5)
				c.RecordUnconditional("k")
				c.Record("k", "x", "b", 6)
			},
		},
	} {
		var c VersionChain
		tt.record(&c)
		r := &recorder{TB: t}
		if got := c.Tokens(r, "k"); !slices.Equal(got, tt.want) || r.Failed() != tt.failed {
			t.Errorf("%s: got %v, failed: %v; want %v, %v", tt.name, got, r.Failed(), tt.want, tt.failed)
		}
	}
}
