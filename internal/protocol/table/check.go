package table

import (
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Check returns the state of a token according to this table. The caller must ensure that the table
// is up to date.
func (t *Table) Check(name string, token tokens.Token) leases.CheckResult {
	c := leases.CheckResult{Name: name, Token: token}
	l, held := t.Get(name)
	if held {
		c.Newest = l.Token
	} else {
		last, _ := t.Last(name)
		c.Newest = max(last.Token, last.Next) // Next has no end record if it ended in fallback mode
	}
	if own, ok := t.Ended(name, token); ok {
		c.Reason = own.Reason
	}

	switch {
	case held && token == l.Token:
		c.TokenState = leases.TokenHeld
		c.Broken = l.Broken
	case token < c.Newest:
		c.TokenState = leases.TokenSuperseded
	case token > t.Newest():
		c.TokenState = leases.TokenNeverIssued
	case token > c.Newest && c.Newest != 0 && token.Epoch() == t.epoch:
		// The table has seen every grant in this epoch, so the token belongs to another name.
		// Earlier epochs may include fallback grants that the table never saw.
		c.TokenState = leases.TokenNeverIssued
	default:
		c.TokenState = leases.TokenEnded
	}
	return c
}
