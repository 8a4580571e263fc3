package statecmd

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
)

func TestSubscriberReportsUnresponsiveNode(t *testing.T) {
	s := subscriber{topic: "stock"}
	cause := errors.New("over")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(cause)
	if err := s.stopError(ctx, nil); !errors.Is(err, cause) || !errors.Is(err, leases.ErrUnavailable) ||
		!strings.Contains(err.Error(), `topic "stock"`) {
		t.Errorf("got %v, want ErrUnavailable with the topic's name", err)
	}
	s.follow = true
	if err := s.stopError(ctx, nil); err != cause {
		t.Errorf("with follow: got %v, want %v", err, cause)
	}
}
