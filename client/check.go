package client

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Check tells what a fencing token is worth, as of a moment after the call. It is for
// looking: the token may be superseded right after the answer, so a store that is
// written to has to check the token itself, with the write (see package tokens/guard).
//
// As long as nothing is certain it asks on until ctx ends, as Get does.
func (c *Client) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	if err := (leases.Ref{Name: name, Token: token}).Validate(); err != nil {
		return leases.CheckResult{}, err
	}
	return consult(ctx, c, fmt.Sprintf("check token %v of lease %q", token, name), func(ctx context.Context) (leases.CheckResult, error) {
		return c.directory.Check(ctx, name, token)
	})
}
