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

// fate is what became of a request.
type fate int

const (
	unsent  fate = iota // it never left this process
	done                // it was carried out
	busy                // certainly not carried out, but the next one may be
	refused             // certainly not carried out
	lost                // nobody knows
)

// attempts watches one call: the SDK repeats by itself what got no answer, and then tells
// the last answer alone. A condition that fails then may have failed since an earlier
// attempt was carried out.
type attempts struct {
	sent bool // the attempt under way has come to the HTTP client
	last fate
	lost int // how many attempts were
}

// answer is what came of a call.
type answer struct {
	fate          // of the last attempt
	repeated bool // an attempt before that was lost
	err      error
}

// call makes a call of the client.
func call[In, Out any](ctx context.Context, f func(context.Context, In, ...func(*sdk.Options)) (Out, error), in In) (Out, answer) {
	var a attempts
	out, err := f(ctx, in, func(o *sdk.Options) { o.APIOptions = append(o.APIOptions, a.watch) })
	if err == nil {
		return out, answer{fate: done}
	}
	before := a.lost
	if a.last == lost {
		before--
	}
	return out, answer{fate: a.last, repeated: before > 0, err: err}
}

// watch puts a into the SDK's stack: within its loop of repeats, and before the HTTP client.
func (a *attempts) watch(stack *middleware.Stack) error {
	attempt := middleware.FinalizeMiddlewareFunc("coorddAttempt", func(ctx context.Context, in middleware.FinalizeInput, next middleware.FinalizeHandler) (middleware.FinalizeOutput, middleware.Metadata, error) {
		a.sent = false
		out, meta, err := next.HandleFinalize(ctx, in)
		a.last = judge(err, a.sent)
		if a.last == lost {
			a.lost++
		}
		return out, meta, err
	})
	leaving := middleware.DeserializeMiddlewareFunc("coorddLeaving", func(ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler) (middleware.DeserializeOutput, middleware.Metadata, error) {
		a.sent = true
		return next.HandleDeserialize(ctx, in)
	})
	if err := stack.Finalize.Insert(attempt, "Retry", middleware.After); err != nil {
		return err
	}
	return stack.Deserialize.Add(leaving, middleware.After)
}

// judge tells what an attempt's error says. What was sent was certainly not carried out
// only if DynamoDB says so: by a status of 4xx, with an error that it names. Anything else,
// a 5xx too, may have come after the effect.
func judge(err error, sent bool) fate {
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
	named, ok := errors.AsType[smithy.APIError](err)
	if !ok || named.ErrorCode() == "" || named.ErrorCode() == "UnknownError" {
		return lost
	}
	if _, ok := errors.AsType[*types.TransactionInProgressException](err); ok {
		return lost // an earlier copy of this transaction is under way
	}
	if passing(err) {
		return busy
	}
	return refused
}

// passing reports whether a refusal may be over at the next attempt: throttling, a
// clock that the SDK has meanwhile allowed for, or a transaction on the same item.
func passing(err error) bool {
	if _, ok := errors.AsType[*types.TransactionConflictException](err); ok {
		return true
	}
	if _, ok := errors.AsType[*types.ReplicatedWriteConflictException](err); ok {
		return true
	}
	return retry.IsErrorRetryables(retry.DefaultRetryables).IsErrorRetryable(err) == aws.TrueTernary
}

// told is the error of a call, so that it says what is certain.
func (a answer) told() error {
	switch {
	case a.err == nil || a.fate == lost:
		return a.err
	case a.fate == unsent:
		return a.mark(fmt.Errorf("%w: %w", guard.ErrNotSent, a.err))
	case a.fate == busy:
		return a.mark(fmt.Errorf("%w: %w", guard.ErrBusy, a.err))
	}
	return a.mark(fmt.Errorf("%w: %w", items.ErrRejected, a.err))
}

// mark joins to err, which tells of the last attempt, that there were others.
func (a answer) mark(err error) error {
	if !a.repeated {
		return err
	}
	return fmt.Errorf("%w (%w)", err, items.ErrRetried)
}
