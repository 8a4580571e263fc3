package transport

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Check tells what a token is worth.
func (s *Service) Check(ctx context.Context, r *coorddv1.CheckRequest) (*coorddv1.CheckResponse, error) {
	var resp *coorddv1.CheckResponse
	h := leases.Ref{Name: r.Name, Token: tokens.Token(r.Token)}
	err := h.Validate()
	if err == nil {
		err = s.read(ctx, func(ctx context.Context) error {
			c, err := s.backend.Check(ctx, h.Name, h.Token)
			resp = toCheckResponse(c)
			return err
		})
	}
	return respond(resp, err)
}

// Check is described at leases.Directory. Like Get it asks each address at most once.
func (c *Conn) Check(ctx context.Context, name string, token tokens.Token) (check leases.CheckResult, err error) {
	h := leases.Ref{Name: name, Token: token}
	if err := h.Validate(); err != nil {
		return leases.CheckResult{}, err
	}
	err = c.look(ctx, func(ctx context.Context, node coorddv1.CoorddClient) error {
		r, err := node.Check(ctx, &coorddv1.CheckRequest{Name: name, Token: uint64(token)})
		if err == nil {
			check, err = fromCheckResponse(h, r)
		}
		return err
	})
	return check, err
}

func toCheckResponse(c leases.CheckResult) *coorddv1.CheckResponse {
	return &coorddv1.CheckResponse{Standing: coorddv1.Standing(c.TokenState), NewestToken: uint64(c.Newest), Why: coorddv1.Why(c.Reason), Broken: c.Broken}
}

// fromCheckResponse refuses what contradicts itself, and a standing of a later release:
// of either nothing is known.
func fromCheckResponse(h leases.Ref, r *coorddv1.CheckResponse) (leases.CheckResult, error) {
	c := leases.CheckResult{Name: h.Name, Token: h.Token, Newest: tokens.Token(r.NewestToken), Reason: fromWhy(r.Why), Broken: r.Broken}
	ok := c.Newest <= tokens.Max
	switch r.Standing {
	case coorddv1.Standing_STANDING_HELD:
		ok = ok && c.Newest == h.Token
	case coorddv1.Standing_STANDING_SUPERSEDED:
		ok = ok && c.Newest > h.Token
	case coorddv1.Standing_STANDING_ENDED, coorddv1.Standing_STANDING_NEVER:
		ok = ok && c.Newest <= h.Token
	default:
		ok = false
	}
	if !ok {
		return leases.CheckResult{}, badAnswer(fmt.Errorf("token %v of %q is said to be %v beside %d", h.Token, h.Name, r.Standing, r.NewestToken))
	}
	c.TokenState = leases.TokenState(r.Standing)
	return c, nil
}
