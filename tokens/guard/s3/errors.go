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

// S3 error codes.
const (
	codeNotFound  = "NoSuchKey"
	codeCondition = "PreconditionFailed"
)

// transientCodes are rejections for which a retry may succeed.
var transientCodes = []string{
	"ConditionalRequestConflict", "OperationAborted", "SlowDown", "TooManyRequests", "RequestTimeout",
}

// swapError converts the error of a conditional write to the errors of items.Store.Swap.
func swapError(err error) error {
	if isNotFound(err) || isPreconditionFailed(err) {
		return fmt.Errorf("%w (%w)", &items.ConflictError{}, err)
	}
	return classify(err)
}

// isNotFound reports whether the object is missing. A missing bucket does not count.
func isNotFound(err error) bool { return code(err) == codeNotFound }

func isPreconditionFailed(err error) bool { return code(err) == codeCondition }

// code returns the S3 error code in err, or "".
func code(err error) string {
	if apiErr, ok := errors.AsType[smithy.APIError](err); ok {
		return apiErr.ErrorCode()
	}
	return ""
}

// classify adds a sentinel to errors that guarantee no effect. Others, such as 500, are unchanged.
func classify(err error) error {
	if err == nil {
		return nil
	}
	if items.IsConnectError(err) || isCredentialError(err) {
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	}

	switch s := status(err); {
	case s == http.StatusRequestTimeout: // from a proxy; S3 reports its own timeouts as 400
	case slices.Contains(transientCodes, code(err)):
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case s/100 == 4 || s == http.StatusNotImplemented:
		return fmt.Errorf("%w: %w", items.ErrRejected, err)
	}
	return err
}

// isCredentialError reports whether the response in err came from a credential provider. The SDK
// fetches credentials before each attempt and sends nothing if that fails.
func isCredentialError(err error) bool {
	call, ok := errors.AsType[*smithy.OperationError](err)
	if !ok || status(err) == 0 {
		return false
	}
	_, nested := errors.AsType[*smithy.OperationError](call.Err)
	_, own := errors.AsType[s3.ResponseError](call.Err)
	return nested || !own
}

// status returns the HTTP status in err, or 0.
func status(err error) int {
	if resp, ok := errors.AsType[interface {
		error
		HTTPStatusCode() int
	}](err); ok {
		return resp.HTTPStatusCode()
	}
	return 0
}
