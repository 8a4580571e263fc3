package blobguard

import (
	"bytes"
	"context"
	"fmt"
	"io"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store is a container, as items wants it.
type store struct {
	client *container.Client
	fields fields
	most   int64 // bytes of a blob that is read
}

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
)

func (s *store) blob(key string) *blockblob.Client {
	return s.client.NewBlockBlobClient(objects.Name(key))
}

// conditions are the headers of which every write has one.
var conditions = []string{"If-Match", "If-None-Match"}

// replaces is the condition that a version is there; empty: that nothing is.
func replaces(version string) *blob.AccessConditions {
	var c blob.ModifiedAccessConditions
	if etag := azcore.ETag(version); etag != "" {
		c.IfMatch = &etag
	} else {
		etag = azcore.ETagAny
		c.IfNoneMatch = &etag
	}
	return &blob.AccessConditions{ModifiedAccessConditions: &c}
}

func text(etag *azcore.ETag) string {
	if etag == nil {
		return ""
	}
	return string(*etag)
}

// Load implements items.Store.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	r, err := s.blob(key).DownloadStream(ctx, nil)
	if err != nil {
		if absent(err) {
			return items.Item{}, nil
		}
		return items.Item{}, told(err)
	}
	body := r.NewRetryReader(ctx, nil) // goes on with the same version
	defer body.Close()
	now, err := s.fields.item(key, r.Metadata)
	if err != nil {
		return items.Item{}, err
	}
	now.Version = text(r.ETag)
	if now.Deleted {
		return now, nil
	}
	if now.Data, err = objects.Read(objects.Name(key), body, r.ContentLength, s.most); err != nil {
		return items.Item{}, fmt.Errorf("read the blob of %q: %w", key, told(err))
	}
	return now, nil
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	if w.Prev.Exists && w.Prev.Version == "" { // it was not told, so it has to be read
		return "", &items.ConflictError{}
	}
	m := metadata{}
	s.fields.stamp(m, w.Next.Meta)
	if w.Next.Deleted {
		m.set(s.fields.deleted, "true")
	}
	ctx, attempts := items.CountAttempts(ctx, conditions...)
	r, err := s.blob(w.Key).Upload(ctx, content(bytes.NewReader(w.Next.Data)), &blockblob.UploadOptions{
		Metadata: m, AccessConditions: replaces(w.Prev.Version),
	})
	return text(r.ETag), attempts.Mark(changed(err))
}

// Raise implements items.Raiser. It leaves the body as it is, and all other metadata.
func (s *store) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	there, err := s.blob(key).GetProperties(ctx, &blob.GetPropertiesOptions{AccessConditions: replaces(prev.Version)})
	if err != nil {
		return "", changed(err)
	}
	m := metadata(there.Metadata)
	if m == nil {
		m = metadata{}
	}
	s.fields.stamp(m, next)
	ctx, attempts := items.CountAttempts(ctx, conditions...)
	r, err := s.blob(key).SetMetadata(ctx, m, &blob.SetMetadataOptions{AccessConditions: replaces(prev.Version)})
	return text(r.ETag), attempts.Mark(changed(err))
}

func content(r io.ReadSeeker) io.ReadSeekCloser { return streaming.NopCloser(r) }
