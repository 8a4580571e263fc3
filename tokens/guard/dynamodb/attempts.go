package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/middleware"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// outcome classifies the result of one attempt.
type outcome int

const (
	unsent   outcome = iota // never left this process
	done                    // applied
	busy                    // not applied; a retry may succeed
	rejected                // not applied
	lost                    // may have been applied
)

// attempts observes the SDK's retries within one call. The SDK returns only the last error, but a
// condition can fail precisely because an earlier attempt was applied.
type attempts struct {
	sent bool // the current attempt reached the HTTP client
	last outcome
	lost int // number of attempts with an unknown outcome
}

type result struct {
	outcome      // of the last attempt
	retried bool // an earlier attempt has an unknown outcome
	err     error
}

// call invokes an SDK operation and classifies its result.
func call[In, Out any](ctx context.Context, f func(context.Context, In, ...func(*sdk.Options)) (Out, error), in In) (Out, result) {
	var a attempts
	out, err := f(ctx, in, func(o *sdk.Options) { o.APIOptions = append(o.APIOptions, a.watch) })
	if err == nil {
		return out, result{outcome: done}
	}
	before := a.lost
	if a.last == lost {
		before--
	}
	return out, result{outcome: a.last, retried: before > 0, err: err}
}

// watch adds middleware inside the SDK's retry loop and just before the HTTP client.
func (a *attempts) watch(stack *middleware.Stack) error {
	attempt := middleware.FinalizeMiddlewareFunc("coorddAttempt", func(ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler) (middleware.FinalizeOutput, middleware.Metadata, error) {
		a.sent = false
		out, meta, err := next.HandleFinalize(ctx, in)
		a.last = classify(err, a.sent)
		if a.last == lost {
			a.lost++
		}
		return out, meta, err
	})
	sending := middleware.DeserializeMiddlewareFunc("coorddLeaving", func(ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler) (middleware.DeserializeOutput, middleware.Metadata, error) {
		a.sent = true
		return next.HandleDeserialize(ctx, in)
	})
	if err := stack.Finalize.Insert(attempt, "Retry", middleware.After); err != nil {
		return err
	}
	return stack.Deserialize.Add(sending, middleware.After)
}

// classify returns the outcome of an attempt. Only a 413, or a 4xx response with a DynamoDB error
// code, proves that a sent request had no effect. Other errors, including 5xx, can follow the write.
func classify(err error, sent bool) outcome {
	switch {
	case err == nil:
		return done
	case !sent || items.IsConnectError(err):
		return unsent
	}
	response, ok := errors.AsType[interface {
		error
		HTTPStatusCode() int
	}](err)
	if !ok || response.HTTPStatusCode()/100 != 4 || response.HTTPStatusCode() == http.StatusRequestTimeout {
		return lost
	}
	if response.HTTPStatusCode() == http.StatusRequestEntityTooLarge {
		return rejected
	}
	apiErr, ok := errors.AsType[smithy.APIError](err)
	if !ok || apiErr.ErrorCode() == "" || apiErr.ErrorCode() == "UnknownError" {
		return lost
	}
	if _, ok := errors.AsType[*types.TransactionInProgressException](err); ok {
		return lost // an earlier copy of the transaction is still running
	}
	if isTransient(err) {
		return busy
	}
	return rejected
}

// isTransient reports whether err is due to throttling, clock skew or a transaction conflict.
func isTransient(err error) bool {
	if _, ok := errors.AsType[*types.TransactionConflictException](err); ok {
		return true
	}
	if _, ok := errors.AsType[*types.ReplicatedWriteConflictException](err); ok {
		return true
	}
	return retry.IsErrorRetryables(retry.DefaultRetryables).IsErrorRetryable(err) == aws.TrueTernary
}

// wrap returns the call's error with the sentinel for its outcome.
func (r result) wrap() error {
	switch {
	case r.err == nil || r.outcome == lost:
		return r.err
	case r.outcome == unsent:
		return r.mark(fmt.Errorf("%w: %w", guard.ErrNotSent, r.err))
	case r.outcome == busy:
		return r.mark(fmt.Errorf("%w: %w", guard.ErrBusy, r.err))
	}
	return r.mark(fmt.Errorf("%w: %w", items.ErrRejected, r.err))
}

// mark adds items.ErrRetried to err if an earlier attempt may have been applied.
func (r result) mark(err error) error {
	if !r.retried {
		return err
	}
	return fmt.Errorf("%w (%w)", err, items.ErrRetried)
}
