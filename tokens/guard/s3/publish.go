package s3guard

import (
	"context"
	"fmt"
	"io"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
)

// Publish makes files visible together, in place of what was published under key before. It
// reads each from its beginning, twice, in which it must not change, and closes none; a file
// has a name of 1 to 200 bytes of UTF-8, and at most 5,000,000,000 bytes. It claims key,
// writes the files, and then the manifest that lists them: with any error but ErrUnknown
// nothing of it has become visible. Errors: those of Put, and any of a file's.
func (g *Guard) Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error {
	list, err := objects.List(key, files)
	if err != nil {
		return err
	}
	if err := g.publications.Claim(ctx, key); err != nil {
		return err
	}
	for _, f := range list {
		if err := g.store.create(ctx, f.Object, files[f.Name]); err != nil {
			return fmt.Errorf("nothing was published under %q: write file %q: %w", key, f.Name, err)
		}
	}
	return g.publications.Put(ctx, key, objects.Encode(list))
}

// Published returns what was last published under key. It claims nothing and needs no token
// in ctx: the files stay as they are, but a newer publication may follow at once. Errors:
// ErrNotFound, ErrCorruptToken, and ErrInvalid where a document is there.
func (g *Guard) Published(ctx context.Context, key string) (guard.Publication, error) {
	if g.Err != nil {
		return guard.Publication{}, g.Err
	}
	text, etag, err := g.store.get(ctx, objects.Name(key))
	if err != nil {
		return guard.Publication{}, err
	}
	m, _ := g.store.fields.parse(text)
	stamp, err := g.store.fields.stamp(key, m)
	switch {
	case err != nil:
		return guard.Publication{}, err
	case etag == "" || m[g.store.fields.deleted] != nil:
		return guard.Publication{}, fmt.Errorf("%w: %q", guard.ErrNotFound, key)
	}
	list, err := objects.Decode(key, m[g.store.fields.files])
	return guard.Publication{Scope: stamp.Scope, Token: stamp.Token, Files: list}, err
}
