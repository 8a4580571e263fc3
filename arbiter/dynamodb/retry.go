package dynamodb

import (
	"context"
	"errors"
	"net/url"

	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry/ddb"
)

// do is remote.Caller.Do for an SDK call. request must return nil for every usable response,
// including a failed condition.
func (s *Store) do(ctx context.Context, request func(context.Context) error) (anyLost bool, err error) {
	return s.calls.Do(ctx, func(ctx context.Context) (remote.Outcome, error) {
		ctx, sent := remote.Trace(ctx)
		err := request(ctx)
		outcome := classify(err, sent())
		if err = shorten(err, outcome); outcome == remote.Rejected && rejectsCredentials(err) {
			err = s.credentials.Rejected(err)
		}
		return outcome, err
	})
}

// shorten removes the SDK's prefixes and request ID, so that clients can merge the members' errors.
func shorten(err error, outcome remote.Outcome) error {
	if _, ok := errors.AsType[*remote.CredentialError](err); ok {
		return err // it may wrap another service's error
	} else if _, ok := errors.AsType[*types.ResourceNotFoundException](err); ok && outcome == remote.Rejected {
		return arbiter.ErrNoStore
	} else if response, ok := errors.AsType[smithy.APIError](err); ok && outcome != remote.Lost {
		if _, ok := retry.DefaultThrottleErrorCodes[response.ErrorCode()]; ok {
			return errs.Errorf(response, "the table throttles requests (%s); raise its capacity", response.ErrorCode())
		}
		return response
	} else if request, ok := errors.AsType[*url.Error](err); ok {
		return request.Err
	} else if outcome == remote.Rejected {
		return errors.New("request too large") // the only rejection without an error code
	}
	return err
}

// classify maps an SDK error to an outcome.
func classify(err error, sent bool) remote.Outcome {
	switch ddb.Classify(err, sent) {
	case ddb.Done:
		return remote.Succeeded
	case ddb.Unsent, ddb.Busy:
		return remote.Retryable
	case ddb.Rejected:
		return remote.Rejected
	default:
		return remote.Lost
	}
}
