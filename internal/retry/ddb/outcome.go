// Package ddb decides whether a failed DynamoDB request may have been applied.
package ddb

import (
	"errors"
	"net/http"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"
)

// Outcome is the result of one attempt.
type Outcome int

// The outcomes.
const (
	Unsent   Outcome = iota // never left this process
	Done                    // applied
	Busy                    // not applied; a retry may succeed
	Rejected                // not applied
	Lost                    // may have been applied
)

// Classify returns the outcome of an attempt. Only a 413, or a 4xx response with a DynamoDB error
// code, proves that a sent request had no effect. Other errors, including 5xx, can follow the write.
func Classify(err error, sent bool) Outcome {
	switch {
	case err == nil:
		return Done
	case !sent:
		return Unsent
	}

	response, ok := errors.AsType[interface {
		error
		HTTPStatusCode() int
	}](err)
	if !ok || response.HTTPStatusCode()/100 != 4 || response.HTTPStatusCode() == http.StatusRequestTimeout {
		return Lost
	}
	if response.HTTPStatusCode() == http.StatusRequestEntityTooLarge {
		return Rejected
	}

	apiErr, ok := errors.AsType[smithy.APIError](err)
	if !ok || apiErr.ErrorCode() == "" || apiErr.ErrorCode() == "UnknownError" {
		return Lost
	}
	if _, ok := errors.AsType[*types.TransactionInProgressException](err); ok {
		return Lost // an earlier copy of the transaction is still running
	}
	if isTransient(err) {
		return Busy
	}
	return Rejected
}

// isTransient reports whether err is due to throttling, clock skew that the SDK has since
// corrected, or a conflict with a transaction or replicated write.
func isTransient(err error) bool {
	if _, ok := errors.AsType[*types.TransactionConflictException](err); ok {
		return true
	}
	if _, ok := errors.AsType[*types.ReplicatedWriteConflictException](err); ok {
		return true
	}
	return retry.IsErrorRetryables(retry.DefaultRetryables).IsErrorRetryable(err) == aws.TrueTernary
}
