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

// Publish atomically replaces the set of files at key. Names are 1 to 200 bytes of UTF-8, and each
// file is at most 5,000,000,000 bytes. Files are read twice from the start, must not change
// meanwhile, and are not closed. It returns a read error or the errors of Put. After an error other
// than guard.ErrUnknown, none of the files is visible.
func (g *Guard) Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error {
	return objects.Publish(ctx, g, key, files, g.store.upload)
}

// upload creates an object with a unique name.
func (s *store) upload(ctx context.Context, object string, file io.ReadSeeker) error {
	if _, err := file.Seek(0, io.SeekStart); err != nil {
		return err
	}
	_, err := s.client.NewBlockBlobClient(object).Upload(ctx, content(file),
		&blockblob.UploadOptions{AccessConditions: replaces("")})
	if bloberror.HasCode(err, bloberror.BlobAlreadyExists, bloberror.ConditionNotMet) {
		return nil // the SDK retried a request that had succeeded
	}
	return classify(err)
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

	current, err := g.store.Load(ctx, key)
	switch {
	case err != nil:
		return guard.Publication{}, err
	case !current.Exists || current.Deleted:
		return guard.Publication{}, fmt.Errorf("%w: %q", guard.ErrNotFound, key)
	}

	list, err := objects.Decode(key, current.Data)
	return guard.Publication{Scope: current.Scope, Token: current.Token, Files: list}, err
}
