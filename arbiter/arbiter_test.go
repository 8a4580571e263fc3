package arbiter_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/arbitertest"
)

func TestMemoryConformance(t *testing.T) {
	arbitertest.Run(t, func(*testing.T) arbiter.Store { return arbiter.NewMemory() })
}

func TestErrorsMatchOnlyTheirSentinels(t *testing.T) {
	sentinels := []error{
		arbiter.ErrConflict, arbiter.ErrUnknown, arbiter.ErrUnreachable,
		arbiter.ErrTooLarge, arbiter.ErrInvalid, arbiter.ErrRolledBack,
	}
	for _, tt := range []struct {
		err  error
		want []error
		text string
	}{
		{
			&arbiter.ConflictError{Key: "R", From: 3, Found: arbiter.Register{Version: 4}},
			[]error{arbiter.ErrConflict},
			"register R has version 4, expected 3",
		},
		{
			&arbiter.ConflictError{Key: "R", From: 3, Found: arbiter.Register{Version: 2}},
			[]error{arbiter.ErrConflict, arbiter.ErrRolledBack},
			"rolled back to version 2 from 3",
		},
		{arbiter.RolledBack("R", 9, 0), []error{arbiter.ErrRolledBack}, "rolled back to version 0 from 9"},
		{
			&arbiter.UnknownError{Key: "R", Err: errors.New("no response")},
			[]error{arbiter.ErrUnknown},
			"write to register R: unknown outcome: no response",
		},
		{
			arbiter.Unreachable("R", errors.New("refused")),
			[]error{arbiter.ErrUnreachable},
			"register R: arbiter unavailable: refused",
		},
		{
			arbiter.Validate("R", make([]byte, arbiter.MaxStored+1)),
			[]error{arbiter.ErrTooLarge},
			"408577 bytes (limit 408576)",
		},
		{arbiter.Validate("R", []byte("\xff")), []error{arbiter.ErrInvalid}, "not UTF-8"},
		{arbiter.Validate("", nil), []error{arbiter.ErrInvalid}, "empty"},
		{arbiter.Validate(strings.Repeat("k", 513), nil), []error{arbiter.ErrInvalid}, "513 bytes (limit 512)"},
		{arbiter.Validate("\xff", nil), []error{arbiter.ErrInvalid}, "not UTF-8"},
	} {
		if !strings.Contains(tt.err.Error(), tt.text) {
			t.Errorf("got %q, want it to contain %q", tt.err, tt.text)
		}
		for _, sentinel := range sentinels {
			want := false
			for _, w := range tt.want {
				want = want || w == sentinel
			}
			if got := errors.Is(tt.err, sentinel); got != want {
				t.Errorf("%v matches %q: got %v, want %v", tt.err, sentinel, got, want)
			}
		}
	}
	if err := arbiter.Validate(strings.Repeat("k", arbiter.MaxKey), make([]byte, arbiter.MaxStored)); err != nil {
		t.Error(err)
	}
}

func TestContextErrRewordsStandardErrors(t *testing.T) {
	named := errors.New("timed out after 2s")
	for _, tt := range []struct {
		cause, want error
		text        string
	}{
		{context.DeadlineExceeded, context.DeadlineExceeded, "timed out waiting for a response"},
		{context.Canceled, context.Canceled, "request canceled"},
		{named, named, "timed out after 2s"},
	} {
		ctx, cancel := context.WithCancelCause(t.Context())
		if err := arbiter.ContextErr(ctx); err != nil {
			t.Errorf("active context: got %v, want nil", err)
		}
		cancel(tt.cause)
		if err := arbiter.ContextErr(ctx); !errors.Is(err, tt.want) || err.Error() != tt.text {
			t.Errorf("%v: got %v, want %q", tt.cause, err, tt.text)
		}
	}
}

func TestNoncesAreUnique(t *testing.T) {
	a, b := arbiter.NewNonce(), arbiter.NewNonce()
	if a == b || a == (arbiter.Nonce{}) {
		t.Errorf("got nonces %v and %v", a, b)
	}
	if s := a.String(); len(s) != 32 {
		t.Errorf("got %q, want 32 digits", s)
	}
}
