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

// swapError converts the error of a conditional write to the errors of items.Store.Swap.
func swapError(err error) error {
	if isNotFound(err) || bloberror.HasCode(err, bloberror.ConditionNotMet, bloberror.BlobAlreadyExists) {
		return fmt.Errorf("%w (%w)", &items.ConflictError{}, err)
	}
	return classify(err)
}

// isNotFound reports whether the blob is missing. A missing container does not count.
func isNotFound(err error) bool { return bloberror.HasCode(err, bloberror.BlobNotFound) }

// classify adds a sentinel to errors that guarantee no effect. Others, such as 5xx, are unchanged.
func classify(err error) error {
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

// status returns the HTTP status in err, or 0.
func status(err error) int {
	if respErr, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return respErr.StatusCode
	}
	return 0
}
