package s3guard

import (
	"context"
	"fmt"
	"io"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
)

// Publish atomically replaces the set of files at key. Names are 1 to 200 bytes of UTF-8, and each
// file is at most 5,000,000,000 bytes. Files are read twice from the start, must not change
// meanwhile, and are not closed. It returns a read error or the errors of Put. After an error other
// than guard.ErrUnknown, none of the files is visible.
func (g *Guard) Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error {
	return objects.Publish(ctx, g.publications, key, files, g.store.create)
}

// Published returns the current publication at key. It needs no token and does not claim. It can
// return guard.ErrNotFound, guard.ErrCorruptToken, or guard.ErrInvalid if key holds a document.
func (g *Guard) Published(ctx context.Context, key string) (guard.Publication, error) {
	if g.Err != nil {
		return guard.Publication{}, g.Err
	}
	if err := g.CheckKey(key); err != nil {
		return guard.Publication{}, err
	}

	text, etag, err := g.store.get(ctx, key)
	if err != nil {
		return guard.Publication{}, err
	}

	m, _ := g.store.fields.parse(text)
	meta, err := g.store.fields.meta(key, m)
	switch {
	case err != nil:
		return guard.Publication{}, err
	case etag == "" || m[g.store.fields.deleted] != nil:
		return guard.Publication{}, fmt.Errorf("%w: %q", guard.ErrNotFound, key)
	}

	list, err := objects.Decode(key, m[g.store.fields.files])
	return guard.Publication{Scope: meta.Scope, Token: meta.Token, Files: list}, err
}
