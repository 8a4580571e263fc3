package blobguard

import (
	"context"
	"fmt"
	"io"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
)

// Publish makes files visible together, in place of what was published under key before. It
// reads each from its beginning, twice, in which it must not change, and closes none; a file
// has a name of 1 to 200 bytes of UTF-8, and at most 5,000,000,000 bytes. It claims key,
// writes the files, and then their list: with any error but ErrUnknown nothing of it has
// become visible. Errors: those of Put, and any of a file's.
func (g *Guard) Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error {
	list, err := objects.List(key, files)
	if err != nil {
		return err
	}
	if err := g.Claim(ctx, key); err != nil {
		return err
	}
	for _, f := range list {
		if err := g.store.upload(ctx, f.Object, files[f.Name]); err != nil {
			return fmt.Errorf("nothing was published under %q: write file %q: %w", key, f.Name, err)
		}
	}
	return g.Put(ctx, key, objects.Encode(list))
}

// upload writes an object that nobody else writes.
func (s *store) upload(ctx context.Context, object string, file io.ReadSeeker) error {
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	_, err := s.client.NewBlockBlobClient(object).Upload(ctx, content(file), &blockblob.UploadOptions{AccessConditions: replaces("")})
	if bloberror.HasCode(err, bloberror.BlobAlreadyExists, bloberror.ConditionNotMet) {
		return nil // the SDK has repeated it: an earlier copy was carried out
	}
	return told(err)
}

// Published returns what was last published under key. It claims nothing and needs no token
// in ctx: the files stay as they are, but a newer publication may follow at once. Errors:
// ErrNotFound, ErrCorruptToken, and ErrInvalid where a document is there.
func (g *Guard) Published(ctx context.Context, key string) (guard.Publication, error) {
	if g.Err != nil {
		return guard.Publication{}, g.Err
	}
	now, err := g.store.Load(ctx, key)
	switch {
	case err != nil:
		return guard.Publication{}, err
	case !now.Exists || now.Deleted:
		return guard.Publication{}, fmt.Errorf("%w: %q", guard.ErrNotFound, key)
	}
	list, err := objects.Decode(key, now.Data)
	return guard.Publication{Scope: now.Scope, Token: now.Token, Files: list}, err
}
