package leasecmd

import (
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// LeaseView is the output of lease get.
type LeaseView struct {
	Name           string        `json:"name"`
	Held           bool          `json:"held"`
	Token          tokens.Token  `json:"token,omitzero"`
	Owner          *leases.Owner `json:"owner,omitempty"`
	AcquiredAt     *time.Time    `json:"acquired_at,omitempty"`
	TTLMS          uint32        `json:"ttl_ms,omitempty"`
	MaxRemainingMS *uint32       `json:"max_remaining_ms,omitempty"`
	Broken         bool          `json:"broken,omitempty"`
	Waiters        uint32        `json:"waiters"`
	Attributes     []byte        `json:"attributes,omitempty"`
	Last           *endView      `json:"last,omitempty"`
}

// endView describes how a lease ended.
type endView struct {
	Token     tokens.Token `json:"token"`
	Reason    string       `json:"reason"`
	NextToken tokens.Token `json:"next_token,omitzero"`
}

func viewState(s leases.State) LeaseView {
	view := LeaseView{Name: s.Name, Held: s.Held, Waiters: uint32(s.Waiters)}
	if s.Held {
		view.Token = s.Token
		view.Owner = &s.Owner
		view.Attributes = s.Attributes
		view.Broken = s.Broken
		view.TTLMS, view.MaxRemainingMS = uint32(s.TTL/time.Millisecond), new(uint32(s.MaxRemaining/time.Millisecond))
		view.AcquiredAt = cli.OptionalTime(s.AcquiredAt)
	}
	if s.Last.Token != 0 {
		view.Last = &endView{Token: s.Last.Token, Reason: s.Last.Reason.String(), NextToken: s.Last.Next}
	}
	return view
}

func (v LeaseView) WriteText(w io.Writer) {
	pairs := []string{"lease", v.Name}
	if v.Held {
		pairs = append(pairs, "held by", v.Owner.String(), "token", v.Token.String())
		if v.AcquiredAt != nil {
			pairs = append(pairs, "since", v.AcquiredAt.Format(time.RFC3339))
		}
		pairs = append(pairs, "expires within", v.expiry(), "attributes", string(v.Attributes))
	} else {
		pairs = append(pairs, "held by", "nobody")
	}

	pairs = append(pairs, "waiting", strconv.FormatUint(uint64(v.Waiters), 10))
	if v.Last != nil {
		pairs = append(pairs, "previous", fmt.Sprintf("token %v, %s", v.Last.Token, v.Last.Reason))
	}

	cli.WriteFields(w, pairs...)
}

func (v LeaseView) expiry() string {
	unless := "unless renewed"
	if v.Broken {
		unless = "and cannot be renewed: broken by an operator"
	}
	return fmt.Sprintf("%v %s (TTL %v)", cli.Milliseconds(*v.MaxRemainingMS), unless, cli.Milliseconds(v.TTLMS))
}
