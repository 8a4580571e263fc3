// Package blob keeps a cluster's arbiter in an Azure Blob Storage container. To protect your own blobs
// with fencing tokens, use [github.com/coordd/coordd/tokens/guard/blob].
//
// Most programs give a [URL] to [github.com/coordd/coordd/member] instead of importing this
// package. If you configure a node yourself, call [Open] and put the store in a
// [github.com/coordd/coordd/arbiter/replicated.Replica]. Package [arbiter] lists the steps.
//
// Each register is one block blob, and writes are conditional on its ETag. The store does its own
// retries, because the SDK's retries hide whether an earlier try may have taken effect.
//
// Never fail the account over to another region: geo-replication is asynchronous and loses writes.
//
// [URL]: https://github.com/coordd/coordd/blob/main/docs/reference/stores.md
package blob

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	sdk "github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/errs"
)

const (
	maxETags = 8192
	maxBlob  = arbiter.MaxStored + 128 // with the header
)

// Store is an arbiter.Lister backed by one container. Call Close when done.
//
// A write takes one request if this Store was the last to read or write the register. Otherwise it
// also reads the blob. A missing container is an error, not an empty store.
type Store struct {
	client *remote.Credential[*container.Client]
	calls  *remote.Caller

	mu    sync.Mutex          // guards etags
	etags map[string]revision // by key; a stale or missing entry only costs a request
}

// revision is the ETag of a register, whose data is omitted.
type revision struct {
	arbiter.Register
	etag *azcore.ETag
}

var _ arbiter.Lister = (*Store)(nil)

var errNotBlobStorage = errs.Errorf(nil, "incomplete response; check that the endpoint is Blob Storage")

// Close closes idle connections. It does not interrupt calls in flight.
func (s *Store) Close() {
	s.client.Close()
	s.calls.Close()
}

// Health summarizes the store's recent calls.
func (s *Store) Health() arbiter.Health { return s.calls.Health() }

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	var found stored
	if _, err := s.calls.Do(ctx, s.get(key, &found)); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}
	r, err := found.decode(key)
	if errors.Is(err, arbiter.ErrNotRegister) {
		err = arbiter.Unreachable(key, err)
	}
	return r, err
}

// CompareAndSwap implements arbiter.Store.
func (s *Store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := arbiter.Validate(key, w.Data); err != nil {
		return err
	}

	var (
		next          = arbiter.Register{Version: cmp.Or(w.Version, from+1), Nonce: w.Nonce, Data: w.Data}
		found         stored
		applied, lost bool // a lost read does not make the outcome unknown
	)
	if from > 0 {
		s.mu.Lock()
		found.revision = s.etags[key]
		s.mu.Unlock()
	}

	_, err := s.calls.Do(ctx, func(ctx context.Context) (remote.Outcome, error) {
		for range remote.MaxTries {
			if remote.Matches(found.Register, from, w) {
				outcome, err := s.put(key, found.etag, next, &applied)(ctx)
				lost = lost || outcome == remote.Lost
				if err != nil || applied {
					return outcome, err
				}
			}
			// The ETag can change while the version does not, for example after a copy.
			if outcome, err := s.get(key, &found)(ctx); err != nil || found.err != nil ||
				!remote.Matches(found.Register, from, w) {
				return outcome, err
			}
		}
		return remote.Rejected, errors.New("write condition failed although the blob has the expected version")
	})

	switch {
	case err != nil:
		return remote.Failed(key, err, lost)
	case applied:
		return nil
	}

	r, err := found.decode(key)
	return remote.Resolve(key, from, w, r, err, lost)
}

// Erase implements arbiter.Eraser. It needs the blobs/delete action.
func (s *Store) Erase(ctx context.Context, key string) error {
	return s.calls.Admin(ctx, s.request(func(ctx context.Context, c *container.Client) error {
		if _, err := c.NewBlobClient(blobName(key)).Delete(ctx, nil); !bloberror.HasCode(err, bloberror.BlobNotFound) {
			return err
		}
		return nil
	}))
}

// stored is a blob as it was read. It is zero if the blob does not exist.
type stored struct {
	revision
	data     []byte
	checksum string
	err      error // the blob is not a register
}

func (b stored) decode(key string) (arbiter.Register, error) {
	if b.Version == 0 {
		return arbiter.Register{}, b.err
	}
	b.Data = b.data
	return remote.Verify(key, b.Register, b.checksum)
}

// get reads a blob into found.
func (s *Store) get(key string, found *stored) remote.Request {
	return s.request(func(ctx context.Context, c *container.Client) error {
		response, err := c.NewBlobClient(blobName(key)).DownloadStream(ctx, nil)
		if bloberror.HasCode(err, bloberror.BlobNotFound) {
			*found = stored{}
			return nil
		} else if err != nil {
			return err
		}
		defer response.Body.Close()
		content, err := io.ReadAll(io.LimitReader(response.Body, maxBlob))
		if err != nil {
			return err
		}
		if response.ETag == nil {
			return errNotBlobStorage
		}
		r, checksum, err := parse(content)
		*found = stored{s.remember(key, r, response.ETag), r.Data, checksum, err}
		return nil
	})
}

// put writes a blob if it has the ETag, or if etag is nil and it does not exist.
func (s *Store) put(key string, etag *azcore.ETag, r arbiter.Register, applied *bool) remote.Request {
	condition := &sdk.ModifiedAccessConditions{IfMatch: etag}
	if etag == nil {
		condition.IfNoneMatch = new(azcore.ETagAny)
	}
	return s.request(func(ctx context.Context, c *container.Client) error {
		body := streaming.NopCloser(bytes.NewReader(encode(key, r)))
		response, err := c.NewBlockBlobClient(blobName(key)).Upload(ctx, body, &blockblob.UploadOptions{
			AccessConditions: &sdk.AccessConditions{ModifiedAccessConditions: condition},
		})
		if bloberror.HasCode(err, bloberror.ConditionNotMet, bloberror.BlobAlreadyExists, bloberror.BlobNotFound) {
			return nil
		}
		*applied = err == nil
		if *applied && response.ETag != nil {
			s.remember(key, r, response.ETag)
		}
		return err
	})
}

func (s *Store) remember(key string, r arbiter.Register, etag *azcore.ETag) revision {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.etags) >= maxETags {
		clear(s.etags)
	}
	r.Data = nil
	s.etags[key] = revision{r, etag}
	return revision{r, etag}
}

// request classifies the result of one SDK call. A request that was sent is known not to be applied
// only if Azure returns a 4xx status with a named error.
func (s *Store) request(call func(context.Context, *container.Client) error) remote.Request {
	return func(ctx context.Context) (remote.Outcome, error) {
		client, err := s.client.Get(ctx)
		if err != nil {
			return remote.Retryable, err
		}
		ctx, sent := remote.Trace(ctx)
		err = call(ctx, client)
		response, responded := errors.AsType[*azcore.ResponseError](err)
		switch {
		case err == nil:
			return remote.Succeeded, nil
		case !sent():
			return remote.Retryable, err
		case !responded:
			return remote.Lost, err
		}
		err = responseError{response}
		switch status := response.StatusCode; {
		case status/100 != 4 || status == http.StatusRequestTimeout || response.ErrorCode == "":
			return remote.Lost, err
		case status == http.StatusTooManyRequests:
			return remote.Retryable, err
		case bloberror.HasCode(err, bloberror.ContainerNotFound):
			err = arbiter.ErrNoStore
		case status == http.StatusUnauthorized || status == http.StatusForbidden:
			err = s.client.Rejected(err)
		}
		return remote.Rejected, err
	}
}

// responseError shortens the SDK's error, which has many lines and may quote the request's signature.
type responseError struct{ *azcore.ResponseError }

func (e responseError) Error() string {
	return fmt.Sprintf("HTTP status %d %s", e.StatusCode, e.ErrorCode)
}
func (e responseError) Unwrap() error { return e.ResponseError }
