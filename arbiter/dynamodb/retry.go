package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awsretry "github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases/clock"
)

const (
	maxTries = 5
	// baseBackoff is the longest wait before the second try. It doubles with each further try.
	baseBackoff = 50 * time.Millisecond
)

// outcome classifies the result of one try.
type outcome int

const (
	succeeded outcome = iota
	rejected          // not applied, and a retry would fail too
	retryable         // not applied: throttled or never sent
	lost              // may have been applied
)

// do runs request with retries and updates the store's health. request must return nil for every
// usable response, including a failed condition. anyLost reports whether a try may have taken
// effect without a response. err is nil if the last try succeeded.
func (s *Store) do(ctx context.Context, request func(context.Context) error) (anyLost bool, err error) {
	if err := arbiter.ContextErr(ctx); err != nil {
		return false, err
	}
	anyLost, err = s.retry(ctx, request)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return anyLost, err // cancellation says nothing about the store's health
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.health.Reachable, s.health.Err = err == nil, err
	if err != nil {
		s.health.Errors++
	}
	return anyLost, err
}

// retry lets each try use all of the remaining time. Abandoning a slow try would close its
// connection and put a duplicate at the end of the table's queue (V19).
func (s *Store) retry(ctx context.Context, request func(context.Context) error) (anyLost bool, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, s.timeout, fmt.Errorf("call timed out after %v", s.timeout))
	defer cancel()
	for n := 1; ; n++ {
		var v outcome
		v, err = s.tryOnce(ctx, request)
		anyLost = anyLost || v == lost
		if v == succeeded || v == rejected {
			return anyLost, err
		}
		err = fmt.Errorf("try %d of %d: %w", n, maxTries, err)
		if n == maxTries || clock.Wait(ctx, s.clock, s.clock.Now().Add(backoff(n))) != nil {
			break
		}
	}
	if ctxErr := arbiter.ContextErr(ctx); ctxErr != nil && !errors.Is(err, context.Cause(ctx)) {
		err = fmt.Errorf("%w; %w", err, ctxErr)
	}
	return anyLost, err
}

// backoff returns the wait before try n+1, with full jitter so that callers do not retry together.
func backoff(n int) time.Duration {
	return retry.FullJitter(n-1, baseBackoff, baseBackoff<<maxTries) + 1
}

func (s *Store) tryOnce(ctx context.Context, request func(context.Context) error) (outcome, error) {
	t := &try{}
	begin := s.clock.Now()
	err := request(context.WithValue(ctx, tryKey{}, t))
	v := classify(err, t.sent.Load())
	if v == succeeded || v == rejected {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.health.RoundTrip = s.clock.Now().Sub(begin)
		return v, err
	}
	if ctxErr := arbiter.ContextErr(ctx); ctxErr != nil {
		err = ctxErr // more specific than the SDK's error
	}
	s.log.Debug("DynamoDB request failed", "err", err, "sent", t.sent.Load())
	return v, err
}

type try struct{ sent atomic.Bool } // the request got a connection, so it may have been sent

type tryKey struct{}

// traced returns a context that marks the try in ctx, if any, as sent once it gets a connection.
func traced(ctx context.Context) context.Context {
	t, ok := ctx.Value(tryKey{}).(*try)
	if !ok {
		return ctx
	}
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { t.sent.Store(true) },
	})
}

// classify maps an SDK error to an outcome. A request that was sent is known not to be applied only
// if DynamoDB returns a 4xx status with a named error. Anything else, including a 5xx, may have
// followed a successful write.
func classify(err error, sent bool) outcome {
	if err == nil {
		return succeeded
	}
	if !sent {
		return retryable
	}
	response, ok := errors.AsType[interface {
		error
		HTTPStatusCode() int
	}](err)
	if !ok || response.HTTPStatusCode()/100 != 4 || response.HTTPStatusCode() == http.StatusRequestTimeout {
		return lost
	}
	apiErr, ok := errors.AsType[smithy.APIError](err)
	if !ok || apiErr.ErrorCode() == "" || apiErr.ErrorCode() == "UnknownError" {
		return lost
	}
	if transient(err) {
		return retryable
	}
	return rejected
}

// transient reports whether a retry may succeed: after throttling, clock skew that the SDK has
// since corrected, or a conflict with a transaction or replicated write.
func transient(err error) bool {
	if _, ok := errors.AsType[*types.TransactionConflictException](err); ok {
		return true
	}
	if _, ok := errors.AsType[*types.ReplicatedWriteConflictException](err); ok {
		return true
	}
	return awsretry.IsErrorRetryables(awsretry.DefaultRetryables).IsErrorRetryable(err) == aws.TrueTernary
}
