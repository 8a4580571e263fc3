// Package blobguard guards blobs in Azure Blob Storage.
//
//	g := blobguard.New(client, "nightly-billing") // container client, lease name
//	err := c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		day, err := g.Get(ctx, "cursor") // claims first
//		if err != nil {
//			return err
//		}
//		return g.Publish(ctx, "invoices/latest", map[string]io.ReadSeeker{
//			"invoices.csv": invoices(day),
//			"totals.json":  totals(day),
//		})
//	})
//
// Here c is a client from [github.com/coordd/coordd/client]. The guard reads the fencing token from the
// context. Package [guard] describes the guarantees and errors, and lists the guards for other stores.
//
// Each blob has its own token, stored in its metadata with the percent-encoded lease name and a
// write ID. Every write is conditional on the blob's ETag. A claim updates only the metadata, which
// changes the ETag and so fails a former holder's upload. Blobs that the new holder has not
// claimed, read or written are not protected. The [reference] lists the requests, costs and
// limitations.
//
// # Blobs
//
// A key, such as "2026-11/invoices.csv", is used as the name unchanged. The reference lists the few
// keys that the guard rejects with guard.ErrInvalid instead. Put replaces a blob with all its
// properties and metadata. Delete leaves an empty blob as a tombstone. A blob without a token
// counts as token 0.
//
// # Publications
//
// Publish uploads files to <key>.data/<random>/ and then writes their list to the key. That one
// guarded write makes them all visible. A former holder can upload files but cannot publish them.
//
// Files of replaced or failed publications are not deleted. To clean up, list the objects first,
// then read the publication. Remove an object only if it is not listed, is older than the longest
// Publish, and has been unlisted for longer than the longest read. An age-based lifecycle rule is
// safe only if you always publish again before the current files expire.
//
// [reference]: https://github.com/coordd/coordd/blob/main/docs/reference/guards.md#azure-blob-storage
package blobguard
