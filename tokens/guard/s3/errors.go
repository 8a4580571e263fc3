package s3guard

import (
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// The errors that S3 names and a guard has to tell apart.
const (
	codeAbsent    = "NoSuchKey"
	codeCondition = "PreconditionFailed"
)

// passing are refusals that may be over at the next attempt.
var passing = []string{"ConditionalRequestConflict", "OperationAborted", "SlowDown", "TooManyRequests", "RequestTimeout"}

// changed makes of a refusal what items wants, where it is for the manifest's version.
func changed(err error) error {
	if absent(err) || there(err) {
		return fmt.Errorf("%w (%w)", &items.ConflictError{}, err)
	}
	return told(err)
}

// absent reports whether err says that there is no such object, in a bucket that is there.
func absent(err error) bool { return code(err) == codeAbsent }

// there reports whether err says that a condition has failed.
func there(err error) bool { return code(err) == codeCondition }

// code is the name that S3 gives an error; empty: it has not answered.
func code(err error) string {
	if named, ok := errors.AsType[smithy.APIError](err); ok {
		return named.ErrorCode()
	}
	return ""
}

// told wraps what is certainly without effect as guards say it. Anything else may have been
// carried out, also what S3 answers with 5xx.
func told(err error) error {
	if err == nil {
		return nil
	}
	if items.IsConnectError(err) || unsigned(err) {
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	}
	switch s := status(err); {
	case s == http.StatusRequestTimeout: // of what is between; S3's own is a 400
	case slices.Contains(passing, code(err)):
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case s/100 == 4 || s == http.StatusNotImplemented:
		return fmt.Errorf("%w: %w", items.ErrRejected, err)
	}
	return err
}

// unsigned reports whether the answer that err tells of is to another request: the SDK asks
// for credentials before each copy, and sends none without them.
func unsigned(err error) bool {
	call, ok := errors.AsType[*smithy.OperationError](err)
	if !ok || status(err) == 0 {
		return false
	}
	_, nested := errors.AsType[*smithy.OperationError](call.Err)
	_, own := errors.AsType[s3.ResponseError](call.Err)
	return nested || !own
}

// status is that of the answer that err tells of; 0: none.
func status(err error) int {
	if answer, ok := errors.AsType[interface {
		error
		HTTPStatusCode() int
	}](err); ok {
		return answer.HTTPStatusCode()
	}
	return 0
}
