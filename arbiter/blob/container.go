package blob

import (
	"context"
	"errors"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
)

// admin makes one container management call.
func admin[Options, Out any](
	ctx context.Context, s *Store, call func(*container.Client, context.Context, *Options) (Out, error),
) (out Out, _ error) {
	err := s.calls.Admin(ctx, s.request(func(ctx context.Context, c *container.Client) (err error) {
		out, err = call(c, ctx, nil)
		return err
	}))
	return out, err
}

// Create creates the container if it is missing. Otherwise it needs only permission to read blobs.
func (s *Store) Create(ctx context.Context) error {
	err := s.calls.Admin(ctx, s.get(check.ScratchKey, new(stored)))
	if errors.Is(err, arbiter.ErrNoStore) {
		_, err = admin(ctx, s, (*container.Client).Create)
	}
	if bloberror.HasCode(err, bloberror.ContainerAlreadyExists) {
		return nil
	}
	return err
}

// Keys implements arbiter.Lister.
func (s *Store) Keys(ctx context.Context) (keys []string, _ error) {
	var options container.ListBlobsFlatOptions
	for {
		var page container.ListBlobsFlatResponse
		if err := s.calls.Admin(ctx, s.request(func(ctx context.Context, c *container.Client) (err error) {
			page, err = c.NewListBlobsFlatPager(&options).NextPage(ctx)
			if err == nil && page.Segment == nil {
				return errNotBlobStorage
			}
			return err
		})); err != nil {
			return nil, err
		}
		for _, b := range page.Segment.BlobItems {
			if key, ok := keyOf(value(b.Name)); ok {
				keys = append(keys, key)
			}
		}
		options.Marker = page.NextMarker
		if value(page.NextMarker) == "" {
			return keys, nil
		}
	}
}

// Settings implements check.Store.
func (s *Store) Settings(ctx context.Context) []check.Finding {
	const name = "container"
	properties, err := admin(ctx, s, (*container.Client).GetProperties)
	access := check.Pass(name, "private")
	switch {
	case errors.Is(err, arbiter.ErrNoStore):
		return []check.Finding{check.Fail(name, "not found in this account")}
	case bloberror.HasCode(err, bloberror.AuthorizationPermissionMismatch):
		access = check.Warn(name, "not checked: %v", err)
	case err != nil:
		return []check.Finding{check.Fail(name, "%v", err)}
	case properties.BlobPublicAccess != nil:
		access = check.Fail(name, "allows anonymous access; make it private, because the registers hold secrets")
	}
	return []check.Finding{access, s.checkRedundancy(ctx), s.checkHistory(ctx)}
}

// checkHistory looks for old versions of blobs, because a member's role cannot read the account's settings.
func (s *Store) checkHistory(ctx context.Context) check.Finding {
	const name = "old versions"
	var page container.ListBlobsFlatResponse
	err := s.calls.Admin(ctx, s.request(func(ctx context.Context, c *container.Client) (err error) {
		page, err = c.NewListBlobsFlatPager(&container.ListBlobsFlatOptions{
			Include:    container.ListBlobsInclude{Deleted: true, Snapshots: true, Versions: true},
			MaxResults: new(int32(500)),
		}).NextPage(ctx)
		return err
	}))
	if err != nil {
		return check.Warn(name, "not checked: %v", err)
	}

	for _, b := range value(page.Segment).BlobItems {
		if value(b.Deleted) || value(b.VersionID) != "" {
			return check.Warn(name, "each write adds a billed copy; turn off versioning and soft delete for blobs")
		}
	}
	return check.Pass(name, "none found")
}

func (s *Store) checkRedundancy(ctx context.Context) check.Finding {
	const name = "redundancy"
	info, err := admin(ctx, s, (*container.Client).GetAccountInfo)
	switch sku := string(value(info.SKUName)); {
	case err != nil:
		return check.Warn(name, "not checked: %v", err)
	case strings.HasSuffix(sku, "GRS") || strings.HasSuffix(sku, "GZRS"):
		return check.Warn(name, "%s: a failover to the other region loses writes; use zone-redundant storage", sku)
	default:
		return check.Pass(name, "%s", sku)
	}
}

func value[T any](p *T) (v T) {
	if p != nil {
		return *p
	}
	return v
}
