package s3guard

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store is a bucket, as items wants it.
type store struct {
	client *s3.Client
	bucket string
	fields fields
	most   int64 // bytes of an object that is read
}

// inline is a store that keeps data, a list of files, in the manifest.
type inline struct{ *store }

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
	_ items.Store  = inline{}
	_ items.Raiser = inline{}
)

// get reads an object, and its ETag; empty: there is none.
func (s *store) get(ctx context.Context, object string) (content []byte, etag string, err error) {
	r, err := s.client.GetObject(ctx, &s3.GetObjectInput{Bucket: &s.bucket, Key: &object})
	switch {
	case absent(err):
		return nil, "", nil
	case err != nil:
		return nil, "", told(err)
	}
	defer r.Body.Close()
	if content, err = objects.Read(object, r.Body, r.ContentLength, s.most); err != nil {
		return nil, "", fmt.Errorf("read %q: %w", object, err)
	}
	return content, aws.ToString(r.ETag), nil
}

// version is what items keeps of a manifest: its ETag, and the object of its data.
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
		text, etag, err := s.get(ctx, objects.Name(key))
		if err != nil || etag == "" {
			return items.Item{}, err
		}
		now, d, err := s.read(key, text, etag)
		if err != nil || d.Object == "" {
			return now, err
		}
		content, found, err := s.get(ctx, d.Object)
		switch {
		case err != nil:
			return items.Item{}, err
		case found != "" && d.fits(content):
			now.Data = content
			return now, nil
		case found != "" || etag == before:
			return items.Item{}, fmt.Errorf("%w: the object of %q names %q as its data, which is gone or is not what was written: restore it, or write the manifest anew by hand", items.ErrRejected, key, d.Object)
		}
		before = etag
	}
	return items.Item{}, fmt.Errorf("%w: %q was replaced while it was read, %d times", guard.ErrBusy, key, backoff.MaxConflicts)
}

// read makes an item of the object of a key; d has no Object where the data are in it.
func (s *store) read(key string, text []byte, etag string) (now items.Item, d data, err error) {
	m, whole := s.fields.parse(text)
	now = items.Item{Exists: true, Version: version(etag, "")}
	if now.Meta, err = s.fields.stamp(key, m); err != nil {
		return items.Item{}, data{}, err
	}
	switch {
	case whole:
		now.Data = text
	case m[s.fields.deleted] != nil:
		now.Deleted = true
	case m[s.fields.files] != nil:
		now.Data = m[s.fields.files]
	default:
		if d, err = s.fields.dataOf(key, m); err != nil {
			return items.Item{}, data{}, err
		}
		now.Version = version(etag, d.Object)
	}
	return now, d, nil
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	m, object := manifest{}, ""
	if w.Next.Deleted {
		m.set(s.fields.deleted, true)
	} else {
		object = objects.DataPrefix(w.Key) + w.Next.WriteID
		if err := s.create(ctx, object, bytes.NewReader(w.Next.Data)); err != nil {
			return "", fmt.Errorf("write the data of %q: %w", w.Key, err)
		}
		m.set(s.fields.data, describe(object, w.Next.Data))
	}
	etag, err := s.swap(ctx, w.Key, m, w.Prev, w.Next.Meta)
	if err != nil {
		return "", err
	}
	s.remove(ctx, w)
	return version(etag, object), nil
}

// remove removes the data of what a write has replaced: nothing names them any more. If
// that fails they stay, as an orphan.
func (s *store) remove(ctx context.Context, w items.Swap) {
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
	s.remove(ctx, w)
	return version(etag, ""), nil
}

// Raise implements items.Raiser. It leaves the rest of a manifest as it is; what is none it
// replaces by one.
func (s *store) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	text, etag, err := s.get(ctx, objects.Name(key))
	if err != nil {
		return "", err
	}
	was, object := parseVersion(prev.Version)
	if etag != was {
		return "", &items.ConflictError{}
	}
	m, whole := s.fields.parse(text)
	if whole {
		return s.Swap(ctx, items.Swap{Key: key, Prev: prev, Next: items.Item{Meta: next, Exists: true, Data: text}})
	}
	etag, err = s.swap(ctx, key, m, prev, next)
	return version(etag, object), err
}

// swap writes the manifest of a key where that of prev is.
func (s *store) swap(ctx context.Context, key string, m manifest, prev items.Item, next items.Meta) (etag string, err error) {
	s.fields.sign(m, next)
	text, err := json.Marshal(m)
	if err != nil {
		return "", err
	}
	in := &s3.PutObjectInput{
		Bucket: &s.bucket, Key: aws.String(objects.Name(key)), Body: bytes.NewReader(text), ContentType: aws.String("application/json"),
	}
	was, _ := parseVersion(prev.Version)
	switch {
	case !prev.Exists:
		in.IfNoneMatch = aws.String("*")
	case was == "": // it was not told, so it has to be read
		return "", &items.ConflictError{}
	default:
		in.IfMatch = &was
	}
	ctx, attempts := items.CountAttempts(ctx, "If-Match", "If-None-Match")
	out, err := s.client.PutObject(ctx, in)
	if err != nil {
		return "", attempts.Mark(changed(err))
	}
	return aws.ToString(out.ETag), nil
}

// create writes an object that nobody else writes. It may be repeated.
func (s *store) create(ctx context.Context, object string, content io.ReadSeeker) error {
	if _, err := content.Seek(0, io.SeekStart); err != nil {
		return err
	}
	_, err := s.client.PutObject(ctx, &s3.PutObjectInput{Bucket: &s.bucket, Key: &object, Body: content, IfNoneMatch: aws.String("*")})
	if there(err) {
		return nil // an earlier copy of this request was carried out
	}
	return told(err)
}
