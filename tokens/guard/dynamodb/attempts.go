package dynamodb

import (
	"context"
	"fmt"

	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/smithy-go/middleware"

	"github.com/coordd/coordd/internal/retry/ddb"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// attempts observes the SDK's retries within one call. The SDK returns only the last error, but a
// condition can fail precisely because an earlier attempt was applied.
type attempts struct {
	sent bool // the current attempt reached the HTTP client
	last ddb.Outcome
	lost int // number of attempts with an unknown outcome
}

type result struct {
	outcome ddb.Outcome // of the last attempt
	retried bool        // an earlier attempt has an unknown outcome
	err     error
}

// call invokes an SDK operation and classifies its result.
func call[In, Out any](
	ctx context.Context, f func(context.Context, In, ...func(*sdk.Options)) (Out, error), in In,
) (Out, result) {
	var a attempts
	out, err := f(ctx, in, func(o *sdk.Options) { o.APIOptions = append(o.APIOptions, a.watch) })
	if err == nil {
		return out, result{outcome: ddb.Done}
	}
	before := a.lost
	if a.last == ddb.Lost {
		before--
	}
	return out, result{outcome: a.last, retried: before > 0, err: err}
}

// watch adds middleware inside the SDK's retry loop and just before the HTTP client.
func (a *attempts) watch(stack *middleware.Stack) error {
	attempt := middleware.FinalizeMiddlewareFunc("coorddAttempt",
		func(
			ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler,
		) (middleware.FinalizeOutput, middleware.Metadata, error) {
			a.sent = false
			out, meta, err := next.HandleFinalize(ctx, in)
			a.last = ddb.Classify(err, a.sent && !items.IsConnectError(err))
			if a.last == ddb.Lost {
				a.lost++
			}
			return out, meta, err
		})

	sending := middleware.DeserializeMiddlewareFunc("coorddLeaving",
		func(
			ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler,
		) (middleware.DeserializeOutput, middleware.Metadata, error) {
			a.sent = true
			return next.HandleDeserialize(ctx, in)
		})
	if err := stack.Finalize.Insert(attempt, "Retry", middleware.After); err != nil {
		return err
	}
	return stack.Deserialize.Add(sending, middleware.After)
}

// wrap returns the call's error with the sentinel for its outcome.
func (r result) wrap() error {
	switch {
	case r.err == nil || r.outcome == ddb.Lost:
		return r.err
	case r.outcome == ddb.Unsent:
		return r.wrapRetried(fmt.Errorf("%w: %w", guard.ErrNotSent, r.err))
	case r.outcome == ddb.Busy:
		return r.wrapRetried(fmt.Errorf("%w: %w", guard.ErrBusy, r.err))
	}
	return r.wrapRetried(fmt.Errorf("%w: %w", items.ErrRejected, r.err))
}

// wrapRetried adds items.ErrRetried to err if an earlier attempt may have been applied.
func (r result) wrapRetried(err error) error {
	if !r.retried {
		return err
	}
	return fmt.Errorf("%w (%w)", err, items.ErrRetried)
}
