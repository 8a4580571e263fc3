package cosmos

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store implements items.Store on a container.
type store struct {
	container   *azcosmos.ContainerClient
	scope       string
	fields      fields
	partition   string // partition key; unused with perDocument
	perDocument bool
	charge      func(op string, ru float32)
	fence       *fence // nil with perDocument
	session     session
	path        atomic.Pointer[[]string] // partition key path; nil until the container is checked
}

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
)

// ensureChecked validates the container on first use and returns its partition key path. Concurrent
// first calls each read the container, so a slow request blocks no other call.
func (s *store) ensureChecked(ctx context.Context) ([]string, error) {
	if path := s.path.Load(); path != nil {
		return *path, nil
	}

	r, err := s.container.Read(ctx, nil)
	if err = s.observe(opContainer, r.RawResponse, err); err != nil {
		return nil, fmt.Errorf("read container %q: %w", s.container.ID(), err)
	}
	if q := r.RawResponse.Request; q != nil && q.Header.Get(headerTentative) != "" {
		return nil, guard.Invalidf("account of container", s.container.ID(),
			"a single write region, because conditions are checked in one region only")
	}

	var properties azcosmos.ContainerProperties
	if r.ContainerProperties != nil {
		properties = *r.ContainerProperties
	}

	path, err := s.checkContainer(properties)
	if err != nil {
		return nil, err
	}

	s.path.Store(&path)
	return path, nil
}

// checkContainer validates a container's properties and returns its partition key path.
func (s *store) checkContainer(p azcosmos.ContainerProperties) ([]string, error) {
	paths := p.PartitionKeyDefinition.Paths
	want := ""
	switch {
	case len(paths) != 1 || strings.Contains(paths[0], `"`):
		want = "a single path without quoted names"
	case s.perDocument != (paths[0] == "/"+idField):
		want = "/id with PerDocument, another path with Partition"
	default:
		return strings.Split(strings.TrimPrefix(paths[0], "/"), "/"), s.checkUniqueKeys(p.UniqueKeyPolicy)
	}
	return nil, guard.Invalidf("partition key of container "+s.container.ID(), strings.Join(paths, " "), "%s", want)
}

// checkUniqueKeys rejects a unique key policy with a shared fence. A partition accepts only one
// document that lacks the key, and fences, tombstones and binary data all lack it.
func (s *store) checkUniqueKeys(p *azcosmos.UniqueKeyPolicy) error {
	if p == nil || len(p.UniqueKeys) == 0 || s.perDocument {
		return nil
	}
	var keys []string
	for _, k := range p.UniqueKeys {
		keys = append(keys, strings.Join(k.Paths, ","))
	}
	return guard.Invalidf("unique keys of container "+s.container.ID(), strings.Join(keys, " "),
		"no unique keys, because fences and tombstones would violate them")
}

func (s *store) partitionOf(id string) azcosmos.PartitionKey {
	if s.perDocument {
		return azcosmos.NewPartitionKeyString(id)
	}
	return azcosmos.NewPartitionKeyString(s.partition)
}

// send makes a single-document request and classifies its error.
func (s *store) send(
	ctx context.Context, op string, request func(context.Context) (azcosmos.ItemResponse, error),
) (azcosmos.ItemResponse, error) {
	ctx, attempts := items.CountAttempts(ctx, headerPartition)
	r, err := request(ctx)
	return r, attempts.WrapRetried(s.observe(op, r.RawResponse, err))
}

// read returns a document, or nil if it is missing.
func (s *store) read(ctx context.Context, id string) (text []byte, etag string, err error) {
	r, err := s.send(ctx, opRead, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.ReadItem(ctx, s.partitionOf(id), id, &azcosmos.ItemOptions{SessionToken: s.session.token()})
	})
	if isNotFound(err) {
		return nil, "", nil
	}
	return r.Value, string(r.ETag), err
}

// Load implements items.Store.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	if _, err := s.ensureChecked(ctx); err != nil {
		return items.Item{}, err
	}
	text, etag, err := s.read(ctx, key)
	if err != nil || text == nil {
		return items.Item{}, err
	}
	return s.decode(key, text, etag)
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	path, err := s.ensureChecked(ctx)
	if err != nil {
		return "", err
	}

	text, err := s.encode(w.Key, path, w.Next)
	if err != nil {
		return "", err
	}

	id := w.Key
	prev := azcore.ETag(w.Prev.Version)
	switch {
	case w.Prev.Exists && prev == "": // the last response had no ETag, so force a read
		return "", &items.ConflictError{}
	case s.fence != nil:
		return s.fence.swap(ctx, w.Next.Meta, !w.Prev.Exists, func(b *azcosmos.TransactionalBatch) {
			if w.Prev.Exists {
				b.ReplaceItem(id, text, &azcosmos.TransactionalBatchItemOptions{IfMatchETag: &prev})
			} else {
				b.CreateItem(text, nil)
			}
		})
	}

	r, err := s.send(ctx, opWrite, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		if w.Prev.Exists {
			return s.container.ReplaceItem(ctx, s.partitionOf(id), id, text, &azcosmos.ItemOptions{IfMatchEtag: &prev})
		}
		return s.container.CreateItem(ctx, s.partitionOf(id), text, nil)
	})
	return string(r.ETag), swapError(status(err), err)
}

// Raise implements items.Raiser. It preserves the other fields.
func (s *store) Raise(ctx context.Context, key string, current items.Item, next items.Meta) (string, error) {
	if _, err := s.ensureChecked(ctx); err != nil {
		return "", err
	}

	var p azcosmos.PatchOperations
	p.AppendSet("/"+s.fields.token, uint64(next.Token))
	p.AppendSet("/"+s.fields.scope, next.Scope)
	p.AppendSet("/"+s.fields.write, next.WriteID)
	id := key
	prev := azcore.ETag(current.Version)
	if s.fence != nil {
		return s.fence.swap(ctx, next, false, func(b *azcosmos.TransactionalBatch) {
			b.PatchItem(id, p, &azcosmos.TransactionalBatchItemOptions{IfMatchETag: &prev})
		})
	}

	p.AppendSet("/"+ttlField, forever)
	r, err := s.send(ctx, opClaim, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.PatchItem(ctx, s.partitionOf(id), id, p, &azcosmos.ItemOptions{IfMatchEtag: &prev})
	})
	return string(r.ETag), swapError(status(err), err)
}

// swapError converts a failed version check to an *items.ConflictError, and any other failed batch
// operation to items.ErrRejected.
func swapError(status int, err error) error {
	versions := []int{http.StatusNotFound, http.StatusConflict, http.StatusPreconditionFailed}
	_, rolledBack := errors.AsType[*OperationError](err)
	switch {
	case err == nil || errors.Is(err, items.ErrRejected):
	case slices.Contains(versions, status):
		return fmt.Errorf("%w (%w)", &items.ConflictError{}, err)
	case rolledBack:
		return fmt.Errorf("%w: %w", items.ErrRejected, err)
	}
	return err
}
