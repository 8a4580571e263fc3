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

// store is a container, as items wants it.
type store struct {
	container   *azcosmos.ContainerClient
	scope       string
	fields      fields
	partition   string // key of the only partition, unless perDocument
	perDocument bool
	charge      func(op string, ru float32)
	fence       *fence // nil: perDocument
	session     session
	path        atomic.Pointer[[]string] // of the partition key in documents; nil: the container was not looked at
}

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
)

// look looks whether the container is fit, until it was found so, and returns the path of its
// partition key. The first calls may look side by side: none waits for what another has asked.
func (s *store) look(ctx context.Context) ([]string, error) {
	if path := s.path.Load(); path != nil {
		return *path, nil
	}
	r, err := s.container.Read(ctx, nil)
	if err = s.note(opContainer, r.RawResponse, err); err != nil {
		return nil, fmt.Errorf("read container %q, for its partition key: %w", s.container.ID(), err)
	}
	if q := r.RawResponse.Request; q != nil && q.Header.Get(headerTentative) != "" {
		return nil, &guard.InvalidError{Field: "account of container", Value: s.container.ID(), Want: "one region for writes: conditions of several hold in each of them only"}
	}
	var properties azcosmos.ContainerProperties
	if r.ContainerProperties != nil {
		properties = *r.ContainerProperties
	}
	path, err := s.fit(properties)
	if err != nil {
		return nil, err
	}
	s.path.Store(&path)
	return path, nil
}

// fit checks a container's properties, and returns the path of its partition key.
func (s *store) fit(p azcosmos.ContainerProperties) ([]string, error) {
	paths, bounds := p.PartitionKeyDefinition.Paths, ""
	switch {
	case len(paths) != 1 || strings.Contains(paths[0], `"`):
		bounds = "one path, of plain names"
	case s.perDocument != (paths[0] == "/"+idField):
		bounds = "/id with PerDocument, another path with Partition"
	default:
		return strings.Split(strings.TrimPrefix(paths[0], "/"), "/"), s.unique(p.UniqueKeyPolicy)
	}
	return nil, &guard.InvalidError{Field: "partition key of container " + s.container.ID(), Value: strings.Join(paths, " "), Want: bounds}
}

// unique refuses a policy of unique keys: of the documents without such a path a partition
// takes one, and the next one is 409 for ever. Where each document has a partition of its own
// all are unique.
func (s *store) unique(p *azcosmos.UniqueKeyPolicy) error {
	if p == nil || len(p.UniqueKeys) == 0 || s.perDocument {
		return nil
	}
	var keys []string
	for _, k := range p.UniqueKeys {
		keys = append(keys, strings.Join(k.Paths, ","))
	}
	return &guard.InvalidError{
		Field: "unique keys of container " + s.container.ID(), Value: strings.Join(keys, " "),
		Want: "none: fences, tombstones and data that are no JSON object lack them, and a partition takes one such document",
	}
}

func (s *store) partitionOf(id string) azcosmos.PartitionKey {
	if s.perDocument {
		return azcosmos.NewPartitionKeyString(id)
	}
	return azcosmos.NewPartitionKeyString(s.partition)
}

// send sends a request that concerns one document.
func (s *store) send(ctx context.Context, op string, request func(context.Context) (azcosmos.ItemResponse, error)) (azcosmos.ItemResponse, error) {
	ctx, attempts := items.CountAttempts(ctx, headerPartition)
	r, err := request(ctx)
	return r, attempts.Mark(s.note(op, r.RawResponse, err))
}

// read reads a document, and nil where there is none.
func (s *store) read(ctx context.Context, id string) (text []byte, etag string, err error) {
	r, err := s.send(ctx, opRead, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.ReadItem(ctx, s.partitionOf(id), id, &azcosmos.ItemOptions{SessionToken: s.session.token()})
	})
	if absent(err) {
		return nil, "", nil
	}
	return r.Value, string(r.ETag), err
}

// Load implements items.Store.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	if _, err := s.look(ctx); err != nil {
		return items.Item{}, err
	}
	text, etag, err := s.read(ctx, documentID(key))
	if err != nil || text == nil {
		return items.Item{}, err
	}
	return s.decode(key, text, etag)
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	path, err := s.look(ctx)
	if err != nil {
		return "", err
	}
	text, err := s.encode(w.Key, path, w.Next)
	if err != nil {
		return "", err
	}
	id, prev := documentID(w.Key), azcore.ETag(w.Prev.Version)
	switch {
	case w.Prev.Exists && prev == "": // it was not told, so it has to be read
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
	return string(r.ETag), changed(status(err), err)
}

// Raise implements items.Raiser. It leaves all other fields as they are.
func (s *store) Raise(ctx context.Context, key string, now items.Item, next items.Meta) (string, error) {
	if _, err := s.look(ctx); err != nil {
		return "", err
	}
	var p azcosmos.PatchOperations
	p.AppendSet("/"+s.fields.token, uint64(next.Token))
	p.AppendSet("/"+s.fields.scope, next.Scope)
	p.AppendSet("/"+s.fields.write, next.WriteID)
	id, prev := documentID(key), azcore.ETag(now.Version)
	if s.fence != nil {
		return s.fence.swap(ctx, next, false, func(b *azcosmos.TransactionalBatch) {
			b.PatchItem(id, p, &azcosmos.TransactionalBatchItemOptions{IfMatchETag: &prev})
		})
	}
	p.AppendSet("/"+ttlField, forever)
	r, err := s.send(ctx, opClaim, func(ctx context.Context) (azcosmos.ItemResponse, error) {
		return s.container.PatchItem(ctx, s.partitionOf(id), id, p, &azcosmos.ItemOptions{IfMatchEtag: &prev})
	})
	return string(r.ETag), changed(status(err), err)
}

// changed makes of a refusal what items wants, where it is for the document's version.
func changed(status int, err error) error {
	versions := []int{http.StatusNotFound, http.StatusConflict, http.StatusPreconditionFailed}
	if err == nil || !slices.Contains(versions, status) || errors.Is(err, items.ErrRejected) {
		return err
	}
	return fmt.Errorf("%w (%w)", &items.ConflictError{}, err)
}
