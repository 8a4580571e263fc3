package arbiter

import (
	"errors"
	"testing"
)

func TestRefusalStatesOnlyItsCause(t *testing.T) {
	for _, cause := range []error{ErrNameUsed, ErrNotInitialized} {
		err := refusal(cause)
		if err.Error() != cause.Error() || !errors.Is(err, cause) || !errors.Is(err, ErrUnreachable) {
			t.Errorf("got %q, want an error that matches ErrUnreachable and %q, with that text", err, cause)
		}
	}
}
