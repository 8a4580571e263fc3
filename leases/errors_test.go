package leases

import (
	"errors"
	"fmt"
	"testing"
	"time"
)

var noon = time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)

func TestErrorMessagesAndSentinels(t *testing.T) {
	billing := Owner{Label: "billing", Host: "host7"}
	one, other := ID{0: 1}, ID{0: 2}
	for _, c := range []struct {
		err  error
		is   error
		want string
	}{
		{&HeldError{Name: "job"}, ErrHeld, `lease "job" is held`},
		{
			&HeldError{
				Name: "job", Holder: billing, Since: noon.In(time.FixedZone("far", 3600)),
				MaxRemaining: 4*time.Second + 1, Waiters: 3,
			}, ErrHeld,
			`lease "job" is held by billing on host7 since 2026-03-01T12:00:00Z, expires within 4s unless renewed; 3 waiting`,
		},
		{&NotHeldError{Name: "job"}, ErrNotHeld, `lease "job" is not held`},
		{&NotHeldError{Name: "job", Token: 7}, ErrNotHeld, `lease "job" is not held under token 7`},
		{
			&NotHeldError{Name: "job", Token: 7, Reason: ReasonReleased}, ErrNotHeld,
			`lease "job" is not held under token 7: it was released`,
		},
		{
			&NotHeldError{Name: "job", Token: 7, Reason: ReasonExpired, Next: 9}, ErrNotHeld,
			`lease "job" is not held under token 7: it has expired; superseded by token 9`,
		},
		{&NotHeldError{Name: "job", Reason: ReasonWithdrawn}, ErrNotHeld, `lease "job" is not held: it was withdrawn`},
		{
			&NotHeldError{Name: "job", Token: 7, Reason: ReasonBroken}, ErrNotHeld,
			`lease "job" is not held under token 7: an operator has broken it`,
		},
		{
			&NotHeldError{Name: "job", Token: 7, Reason: ReasonTransferred, Next: 9}, ErrNotHeld,
			`lease "job" is not held under token 7: it was transferred; superseded by token 9`,
		},
		{&NotLeaderError{Node: "n1"}, ErrNotLeader, "node n1 is not the leader and no leader is known"},
		{
			&NotLeaderError{Node: "n1", Leader: "10.0.0.2:7420"}, ErrNotLeader,
			"node n1 is not the leader; retry at 10.0.0.2:7420",
		},
		{&UnavailableError{Reason: "the leader is starting"}, ErrUnavailable, "the leader is starting"},
		{
			&WrongClusterError{Want: one, Got: other}, ErrWrongCluster,
			"wrong cluster: the node belongs to 02000000000000000000000000000000, " +
				"expected 01000000000000000000000000000000",
		},
		{
			&WrongClusterError{Want: one}, ErrWrongCluster,
			"wrong cluster: the node has not joined a cluster, expected 01000000000000000000000000000000",
		},
		{
			&InvalidError{Field: "ttl", Value: "1ms", Want: "from 1s to 5m0s"}, ErrInvalid,
			`invalid ttl "1ms": want from 1s to 5m0s`,
		},
		{
			&ExhaustedError{Resource: "acquires in flight", Limit: 4096, Flag: "--max-inflight-acquires"},
			ErrExhausted, "limit of 4096 reached: acquires in flight; raise --max-inflight-acquires",
		},
		{
			&ExhaustedError{Resource: "fencing tokens of this epoch", Limit: 1 << 32}, ErrExhausted,
			"limit of 4294967296 reached: fencing tokens of this epoch",
		},
		{
			&MissedError{From: Position{1, 20}, Oldest: Position{1, 100}, Newest: Position{2, 10100}}, ErrMissed,
			"changes since 1/20 are not available: this node's history starts at 1/100 (now at 2/10100); " +
				"list the leases again and watch from there",
		},
		{
			&MissedError{From: Position{1, 200}, Oldest: Position{1, 100}, Newest: Position{1025, 151}}, ErrMissed,
			"changes since 1/200 are not available: that position is not in this node's history (now at 1025/151); " +
				"list the leases again and watch from there",
		},
		{
			&GraceError{Epoch: 4, Remaining: 9*time.Second + 1}, ErrGrace,
			"grace period after the takeover in epoch 4: new grants resume within 9s",
		},
	} {
		if got := c.err.Error(); got != c.want {
			t.Errorf("%T: got %q, want %q", c.err, got, c.want)
		}
		wrapped := fmt.Errorf("acquire: %w", c.err)
		for _, sentinel := range []error{
			ErrHeld, ErrNotHeld, ErrLost, ErrExpired, ErrReleased, ErrNotLeader, ErrNoQuorum, ErrUnavailable,
			ErrUnknownOutcome,
			ErrWrongCluster, ErrInvalid, ErrExhausted, ErrGrace, ErrMissed, ErrClosed,
		} {
			if got, want := errors.Is(wrapped, sentinel), sentinel == c.is ||
				sentinel == ErrLost && c.is == ErrNotHeld; got != want {
				t.Errorf("%T is %v: got %v, want %v", c.err, sentinel, got, want)
			}
		}
	}
}

func TestEndReasonNamesAndValuesAreStable(t *testing.T) {
	for reason, want := range map[EndReason]string{
		ReasonUnknown: "unknown", ReasonReleased: "released", ReasonExpired: "expired", ReasonWithdrawn: "withdrawn",
		ReasonBroken:      "broken",
		ReasonTransferred: "transferred", 99: "unknown",
	} {
		text, err := reason.MarshalText()
		if reason.String() != want || string(text) != want || err != nil {
			t.Errorf("%d: got %v, %s, %v, want %s", uint8(reason), reason, text, err, want)
		}
	}
	// These values are part of the snapshot format.
	for n, reason := range []EndReason{
		ReasonUnknown, ReasonReleased, ReasonExpired, ReasonWithdrawn, ReasonBroken, ReasonTransferred,
	} {
		if int(reason) != n {
			t.Errorf("%v: got number %d, want %d", reason, reason, n)
		}
	}
}
