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

// What a charge is reported for.
const (
	opContainer = "container"
	opClaim     = "claim"
	opRead      = "read"
	opWrite     = "write"
	opBatch     = "batch"
)

// The headers of answers and requests that are read.
const (
	headerCharge    = "x-ms-request-charge"
	headerSession   = "x-ms-session-token"
	headerSubstatus = "x-ms-substatus"
	// headerPartition is what requests for documents have, and no others.
	headerPartition = "x-ms-documentdb-partitionkey"
	// headerTentative is what the SDK adds to requests once it has learned that the account
	// takes writes in several regions.
	headerTentative = "x-ms-cosmos-allow-tentative-writes"
)

// unwritable begins the SDK's error for a batch that it cannot write, and does not send. It has no
// type; by another text the batch would be taken for one without an answer.
const unwritable = "error marshalling type "

// statusRetryWith is the store's 449: others write the same document.
const statusRetryWith = 449

// note takes what an answer tells beside its content, and returns its error so that it says
// what is certain.
func (s *store) note(op string, answer *http.Response, err error) error {
	if refusal, ok := errors.AsType[*azcore.ResponseError](err); ok {
		answer = refusal.RawResponse
	}
	if answer != nil {
		s.session.learn(answer.Header.Get(headerSession))
		if ru, bad := strconv.ParseFloat(answer.Header.Get(headerCharge), 32); bad == nil && s.charge != nil {
			s.charge(op, float32(ru))
		}
	}
	return told(err)
}

// told wraps what is certainly without effect as guards say it. 404, 409 and 412 are left to
// whoever knows what was asked; anything else may have been carried out.
func told(err error) error {
	switch {
	case err == nil:
		return nil
	case items.IsConnectError(err):
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	case strings.HasPrefix(err.Error(), unwritable):
		return fmt.Errorf("%w: an operation is no JSON: %w", guard.ErrNotSent, err)
	}
	switch code := status(err); code {
	case http.StatusTooManyRequests, statusRetryWith:
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case http.StatusNotFound:
		if substatus(err) == "1003" { // there is no such container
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

// status is the status of the answer that err tells of; 0: none.
func status(err error) int {
	if refusal, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return refusal.StatusCode
	}
	return 0
}

func substatus(err error) string {
	if refusal, ok := errors.AsType[*azcore.ResponseError](err); ok && refusal.RawResponse != nil {
		return refusal.RawResponse.Header.Get(headerSubstatus)
	}
	return ""
}

// absent reports whether err says that there is no such document. A 404 of another kind says
// that a replica has not come as far as what was seen before, or that there is no container.
func absent(err error) bool {
	sub := substatus(err)
	return status(err) == http.StatusNotFound && (sub == "" || sub == "0")
}
