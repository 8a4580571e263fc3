package cosmos

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// Operation names passed to OnCharge.
const (
	opContainer = "container"
	opClaim     = "claim"
	opRead      = "read"
	opWrite     = "write"
	opBatch     = "batch"
)

const (
	headerCharge    = "x-ms-request-charge"
	headerSession   = "x-ms-session-token"
	headerSubstatus = "x-ms-substatus"
	// headerPartition is set only on document requests.
	headerPartition = "x-ms-documentdb-partitionkey"
	// headerTentative is set by the SDK if the account has several write regions.
	headerTentative = "x-ms-cosmos-allow-tentative-writes"
)

// marshalErrPrefix identifies the SDK's untyped error for a batch that it cannot encode. If the
// text changes, the guard treats the outcome as unknown.
const marshalErrPrefix = "error marshalling type "

// statusRetryWith reports concurrent writes to a document.
const statusRetryWith = 449

// observe records a response's session token and request charge, and classifies err.
func (s *store) observe(op string, response *http.Response, err error) error {
	if respErr, ok := errors.AsType[*azcore.ResponseError](err); ok {
		response = respErr.RawResponse
	}
	if response != nil {
		s.session.merge(response.Header.Get(headerSession))
		if ru, parseErr := strconv.ParseFloat(response.Header.Get(headerCharge), 32); parseErr == nil &&
			s.charge != nil {
			s.charge(op, float32(ru))
		}
	}
	return classify(err)
}

// classify adds a sentinel to errors that guarantee no effect. It leaves 404, 409 and 412 to the
// caller, because their meaning depends on the request.
func classify(err error) error {
	switch {
	case err == nil:
		return nil
	case items.IsConnectError(err):
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	case strings.HasPrefix(err.Error(), marshalErrPrefix): //arch:error-text the SDK has no type for it
		return fmt.Errorf("%w: invalid JSON in an operation: %w", guard.ErrNotSent, err)
	}

	switch code := status(err); code {
	case http.StatusTooManyRequests, statusRetryWith:
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case http.StatusNotFound:
		if substatus(err) == "1003" { // container not found
			return fmt.Errorf("%w: %w", items.ErrRejected, err)
		}
	case http.StatusRequestTimeout, http.StatusConflict, http.StatusGone, http.StatusPreconditionFailed:
	default:
		if code/100 == 4 {
			return fmt.Errorf("%w: %w", items.ErrRejected, err)
		}
	}
	return err
}

// status returns the HTTP status in err, or 0.
func status(err error) int {
	if respErr, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return respErr.StatusCode
	}
	return 0
}

func substatus(err error) string {
	if respErr, ok := errors.AsType[*azcore.ResponseError](err); ok && respErr.RawResponse != nil {
		return respErr.RawResponse.Header.Get(headerSubstatus)
	}
	return ""
}

// isNotFound reports whether the document is missing. A 404 with a substatus means a lagging
// replica or a missing container instead.
func isNotFound(err error) bool {
	sub := substatus(err)
	return status(err) == http.StatusNotFound && (sub == "" || sub == "0")
}
