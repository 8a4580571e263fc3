package s3guard

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go/middleware"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store implements items.Store on a bucket.
type store struct {
	client  *s3.Client
	bucket  string
	fields  fields
	maxSize int64 // largest object to read, in bytes
}

// inline stores its data, a file list, in the manifest itself.
type inline struct{ *store }

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
	_ items.Store  = inline{}
	_ items.Raiser = inline{}
)

// get returns an object and its ETag. The ETag is empty if the object is missing.
func (s *store) get(ctx context.Context, object string) (content []byte, etag string, err error) {
	r, err := s.client.GetObject(ctx, &s3.GetObjectInput{Bucket: &s.bucket, Key: &object})
	switch {
	case isNotFound(err):
		return nil, "", nil
	case err != nil:
		return nil, "", classify(err)
	}
	defer r.Body.Close()
	if content, err = objects.Read(object, r.Body, r.ContentLength, s.maxSize); err != nil {
		return nil, "", fmt.Errorf("read %q: %w", object, err)
	}
	return content, aws.ToString(r.ETag), nil
}

// version packs a manifest's ETag and the name of its data object into an Item.Version.
func version(etag, object string) string { return strings.TrimSuffix(etag+" "+object, " ") }

func parseVersion(v string) (etag, object string) {
	etag, object, _ = strings.Cut(v, " ")
	return etag, object
}

// Load implements items.Store.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	before := ""
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, nil); err != nil {
			return items.Item{}, err
		}
		text, etag, err := s.get(ctx, key)
		if err != nil || etag == "" {
			return items.Item{}, err
		}
		current, d, err := s.decode(key, text, etag)
		if err != nil || d.Object == "" {
			return current, err
		}
		content, found, err := s.get(ctx, d.Object)
		switch {
		case err != nil:
			return items.Item{}, err
		case found != "" && d.matches(content):
			current.Data = content
			return current, nil
		case found != "" || etag == before:
			return items.Item{}, fmt.Errorf(
				"%w: manifest %q refers to missing or modified object %q; restore it or rewrite the manifest",
				items.ErrRejected, key, d.Object,
			)
		}
		before = etag
	}
	return items.Item{}, fmt.Errorf("%w: %q changed during each of %d reads", guard.ErrBusy, key, backoff.MaxConflicts)
}

// decode converts the object at key to an item. If d.Object is set, the data must be read from it.
func (s *store) decode(key string, text []byte, etag string) (current items.Item, d dataRef, err error) {
	m, legacy := s.fields.parse(text)
	current = items.Item{Exists: true, Version: version(etag, "")}
	if current.Meta, err = s.fields.meta(key, m); err != nil {
		return items.Item{}, dataRef{}, err
	}

	switch {
	case legacy:
		current.Data = text
	case s.fields.isTombstone(m):
		current.Deleted = true
	case m[s.fields.files] != nil && m[s.fields.data] == nil:
		current.Data = m[s.fields.files]
	default:
		if d, err = s.fields.dataOf(key, m); err != nil {
			return items.Item{}, dataRef{}, err
		}
		current.Version = version(etag, d.Object)
	}
	return current, d, nil
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	m := manifest{}
	object := ""
	if w.Next.Deleted {
		m.set(s.fields.deleted, true)
	} else {
		object = objects.DataPrefix(w.Key) + w.Next.WriteID
		if err := s.create(ctx, object, bytes.NewReader(w.Next.Data)); err != nil {
			return "", fmt.Errorf("write the data of %q: %w", w.Key, err)
		}
		m.set(s.fields.data, newDataRef(object, w.Next.Data))
	}

	etag, err := s.swap(ctx, w.Key, m, w.Prev, w.Next.Meta)
	if err != nil {
		return "", err
	}

	s.removeOldData(ctx, w)
	return version(etag, object), nil
}

// removeOldData deletes the data object that a write replaced. A failure only leaks the object.
func (s *store) removeOldData(ctx context.Context, w items.Swap) {
	if _, old := parseVersion(w.Prev.Version); strings.HasPrefix(old, objects.DataPrefix(w.Key)) {
		_, _ = s.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &s.bucket, Key: &old})
	}
}

// Swap implements items.Store.
func (s inline) Swap(ctx context.Context, w items.Swap) (string, error) {
	if w.Next.Deleted {
		return s.store.Swap(ctx, w)
	}
	etag, err := s.swap(ctx, w.Key, manifest{s.fields.files: w.Next.Data}, w.Prev, w.Next.Meta)
	if err != nil {
		return "", err
	}
	s.removeOldData(ctx, w)
	return version(etag, ""), nil
}

// Raise implements items.Raiser. It preserves the rest of a manifest, and converts a legacy object
// to one.
func (s *store) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	text, etag, err := s.get(ctx, key)
	if err != nil {
		return "", err
	}

	prevETag, object := parseVersion(prev.Version)
	if etag != prevETag {
		return "", &items.ConflictError{}
	}

	m, legacy := s.fields.parse(text)
	if legacy {
		return s.Swap(ctx, items.Swap{Key: key, Prev: prev, Next: items.Item{Meta: next, Exists: true, Data: text}})
	}

	etag, err = s.swap(ctx, key, m, prev, next)
	return version(etag, object), err
}

// swap writes key's manifest if the current one is prev.
func (s *store) swap(
	ctx context.Context, key string, m manifest, prev items.Item, next items.Meta,
) (etag string, err error) {
	s.fields.setMeta(m, next)
	text, err := json.Marshal(m)
	if err != nil {
		return "", err
	}

	in := &s3.PutObjectInput{
		Bucket: &s.bucket, Key: aws.String(key), Body: bytes.NewReader(text),
		ContentType: aws.String("application/json"),
	}

	prevETag, _ := parseVersion(prev.Version)
	switch {
	case !prev.Exists:
		in.IfNoneMatch = aws.String("*")
	case prevETag == "": // the last response had no ETag, so force a read
		return "", &items.ConflictError{}
	default:
		in.IfMatch = &prevETag
	}

	ctx, attempts := items.CountAttempts(ctx, "If-Match", "If-None-Match")
	sent := false
	out, err := s.client.PutObject(ctx, in, onSent(func() { sent = true }))
	if err == nil {
		return aws.ToString(out.ETag), nil
	}
	if err = swapError(err); sent && errors.Is(err, guard.ErrNotSent) {
		return "", fmt.Errorf("%w (%w)", err, items.ErrRetried)
	}
	return "", attempts.WrapRetried(err)
}

// onSent calls f after each attempt that may have reached the server. It does not need httptrace.
func onSent(f func()) func(*s3.Options) {
	watch := middleware.DeserializeMiddlewareFunc("coorddSent",
		func(
			ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler,
		) (middleware.DeserializeOutput, middleware.Metadata, error) {
			out, meta, err := next.HandleDeserialize(ctx, in)
			if !items.IsConnectError(err) {
				f()
			}
			return out, meta, err
		})
	return s3.WithAPIOptions(func(stack *middleware.Stack) error {
		return stack.Deserialize.Add(watch, middleware.After)
	})
}

// create writes an object with a unique name. It is idempotent.
func (s *store) create(ctx context.Context, object string, content io.ReadSeeker) error {
	if _, err := content.Seek(0, io.SeekStart); err != nil {
		return err
	}
	_, err := s.client.PutObject(ctx,
		&s3.PutObjectInput{Bucket: &s.bucket, Key: &object, Body: content, IfNoneMatch: aws.String("*")})
	if isPreconditionFailed(err) {
		return nil // an earlier attempt succeeded
	}
	return classify(err)
}
