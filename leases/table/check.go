package table

import (
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Check tells what a token of a name is worth by this table, and by this table alone:
// whether the table is the newest is for its owner to find out.
func (t *Table) Check(name string, token tokens.Token) leases.CheckResult {
	c := leases.CheckResult{Name: name, Token: token}
	l, held := t.Get(name)
	if held {
		c.Newest = l.Token
	} else {
		last, _ := t.Last(name)
		c.Newest = max(last.Token, last.Next) // how Next has ended is not remembered where an arbiter saw it
	}
	if own, ok := t.Ended(name, token); ok {
		c.Reason = own.Reason
	}
	switch {
	case held && token == l.Token:
		c.TokenState, c.Broken = leases.TokenHeld, l.Broken
	case token < c.Newest:
		c.TokenState = leases.TokenSuperseded
	case token > t.Newest():
		c.TokenState = leases.TokenNeverIssued
	case token > c.Newest && c.Newest != 0 && token.Epoch() == t.epoch:
		// Under this epoch the table has seen all grants of the name, and remembers the
		// last: this one is another name's. Of earlier epochs an arbiter may know more.
		c.TokenState = leases.TokenNeverIssued
	default:
		c.TokenState = leases.TokenEnded
	}
	return c
}
