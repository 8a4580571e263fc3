// Package s3guard guards objects in Amazon S3 and in compatible stores that enforce If-Match and
// If-None-Match on PutObject (see [Guard.Check]).
//
//	g := s3guard.New(client, "billing", "nightly-billing") // bucket, lease name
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
// Each key has its own token. An S3 ETag covers only an object's content, so the object at the key
// is a small JSON manifest with the token, the lease name, a write ID and the name of a data
// object. A write uploads the data under a unique name and then replaces the manifest, conditional
// on its ETag. A claim replaces only the manifest. Keys that the new holder has not claimed, read
// or written are not protected. The [reference] lists the requests, costs and limitations.
//
// The guard needs s3:GetObject, s3:PutObject, s3:DeleteObject and s3:ListBucket. Without the last
// one, S3 returns 403 instead of 404 and the guard cannot create keys.
//
// # Objects
//
// A key, such as "2026-11/invoices.csv", is used as the name unchanged. The reference lists the few
// keys that the guard rejects with guard.ErrInvalid instead. Delete leaves a manifest with
// last_fencing_deleted true.
//
// An object from another program counts as token 0, unless it is a JSON object with a
// last_fencing_token field. The first claim or Get replaces it with a manifest and moves its data.
//
// A successful write deletes the data that it replaced. Failed or interrupted writes leave data
// objects in <key>.data/. Clean them up as described below, keeping the one in the manifest's
// last_fencing_data. Do not use a lifecycle rule, because current data can be of any age.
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
// [reference]: https://github.com/coordd/coordd/blob/main/docs/reference/guards.md#s3
package s3guard
