package blobguard

import (
	"errors"
	"fmt"
	"net/http"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// changed makes of a refusal what items wants, where it is for the blob's version.
func changed(err error) error {
	if absent(err) || bloberror.HasCode(err, bloberror.ConditionNotMet, bloberror.BlobAlreadyExists) {
		return fmt.Errorf("%w (%w)", &items.ConflictError{}, err)
	}
	return told(err)
}

// absent reports whether err says that there is no such blob, in a container that is there.
func absent(err error) bool { return bloberror.HasCode(err, bloberror.BlobNotFound) }

// told wraps what is certainly without effect as guards say it. Anything else may have been
// carried out, also what the service answers with 5xx.
func told(err error) error {
	if items.IsConnectError(err) {
		return fmt.Errorf("%w: %w", guard.ErrNotSent, err)
	}
	switch code := status(err); {
	case code == http.StatusTooManyRequests:
		return fmt.Errorf("%w: %w", guard.ErrBusy, err)
	case code/100 == 4 && code != http.StatusRequestTimeout:
		return fmt.Errorf("%w: %w", items.ErrRejected, err)
	}
	return err
}

// status is that of the answer that err tells of; 0: none.
func status(err error) int {
	if refusal, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return refusal.StatusCode
	}
	return 0
}
