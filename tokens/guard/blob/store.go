package blobguard

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store implements items.Store on a container.
type store struct {
	client  *container.Client
	fields  fields
	maxSize int64 // largest blob to read, in bytes
}

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
)

// checkKey also rejects the names that Azure changes: it reads a backslash as a slash, and drops trailing dots.
func checkKey(key string) error {
	if strings.Contains(key, `\`) || strings.Contains(key+"/", "./") {
		return guard.Invalidf("key", key, "a path without backslashes, and without segments that end with a dot")
	}
	return objects.CheckKey(key)
}

func (s *store) blob(key string) *blockblob.Client {
	return s.client.NewBlockBlobClient(key)
}

// conditions lists the headers that identify a write.
var conditions = []string{"If-Match", "If-None-Match"}

// replaces returns the condition that the blob has the version, or is missing if version is "".
func replaces(version string) *blob.AccessConditions {
	var c blob.ModifiedAccessConditions
	if version != "" {
		c.IfMatch = new(azcore.ETag(version))
	} else {
		c.IfNoneMatch = new(azcore.ETagAny)
	}
	return &blob.AccessConditions{ModifiedAccessConditions: &c}
}

func etagString(etag *azcore.ETag) string {
	if etag == nil {
		return ""
	}
	return string(*etag)
}

// Load implements items.Store.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	r, err := s.blob(key).DownloadStream(ctx, nil)
	if isNotFound(err) {
		return items.Item{}, nil
	} else if err != nil {
		return items.Item{}, classify(err)
	}

	body := r.NewRetryReader(ctx, nil) // resumes with the same version
	defer body.Close()
	current, err := s.fields.item(key, r.Metadata)
	if err != nil {
		return items.Item{}, err
	}

	current.Version = etagString(r.ETag)
	if current.Deleted {
		return current, nil
	}
	if current.Data, err = objects.Read(key, body, r.ContentLength, s.maxSize); err != nil {
		return items.Item{}, fmt.Errorf("read the blob of %q: %w", key, classify(err))
	}
	return current, nil
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	if w.Prev.Exists && w.Prev.Version == "" { // the last response had no ETag, so force a read
		return "", &items.ConflictError{}
	}

	m := metadata{}
	s.fields.setMeta(m, w.Next.Meta)
	if w.Next.Deleted {
		m.set(s.fields.deleted, "true")
	}

	ctx, attempts := items.CountAttempts(ctx, conditions...)
	r, err := s.blob(w.Key).Upload(ctx, content(bytes.NewReader(w.Next.Data)), &blockblob.UploadOptions{
		Metadata: m, AccessConditions: replaces(w.Prev.Version),
	})
	return etagString(r.ETag), attempts.WrapRetried(swapError(err))
}

// Raise implements items.Raiser. It preserves the content and the other metadata.
func (s *store) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	resp, err := s.blob(key).GetProperties(ctx, &blob.GetPropertiesOptions{AccessConditions: replaces(prev.Version)})
	if err != nil {
		return "", swapError(err)
	}
	m := metadata(resp.Metadata)
	if m == nil {
		m = metadata{}
	}
	s.fields.setMeta(m, next)
	ctx, attempts := items.CountAttempts(ctx, conditions...)
	r, err := s.blob(key).SetMetadata(ctx, m, &blob.SetMetadataOptions{AccessConditions: replaces(prev.Version)})
	return etagString(r.ETag), attempts.WrapRetried(swapError(err))
}

func content(r io.ReadSeeker) io.ReadSeekCloser { return streaming.NopCloser(r) }
