// Package cosmos guards documents in Azure Cosmos DB (API for NoSQL).
//
//	g := cosmos.New(container, "nightly-billing", cosmos.Partition("2026-11"))
//	err := c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		cursor, err := g.Get(ctx, "cursor") // claims first
//		if err != nil {
//			return err
//		}
//		return g.Batch(ctx, func(b *azcosmos.TransactionalBatch) {
//			b.UpsertItem(invoice(cursor), nil)
//			b.UpsertItem(next(cursor), nil)
//		})
//	})
//
// Here c is a client from [github.com/coordd/coordd/client]. The guard reads the fencing token from the
// context. Package [guard] describes the guarantees and errors, and lists the guards for other stores.
//
// Each lease has one fence document per partition, with the ID "fence-" plus its name in base64url.
// Every write is a transactional batch that starts with a conditional patch of the fence. After a
// claim, no lower token can change that partition through the guard. For containers that are
// partitioned by /id, use [PerDocument].
//
// The guard reads the container's properties before its first request. With Entra ID, this needs
// the action Microsoft.DocumentDB/databaseAccounts/readMetadata. The [reference] lists the
// requests, costs and limitations, including the effect of consistency levels.
//
// # Document format
//
// If the data is a JSON object whose "id" is the document's ID, it is stored as the document. The
// guard adds its own fields and the partition key, and rejects a different partition key. Get
// returns such documents, and those from Batch or other programs, without the guard's fields and
// system fields such as _etag. The JSON is re-encoded, and numbers have the store's precision. Any
// other data is stored as base64 in last_fencing_data.
//
// A key is used as the ID unchanged. The reference lists the few keys that the guard rejects with
// guard.ErrInvalid instead.
//
// Delete leaves a tombstone with last_fencing_deleted true, which your own queries must exclude. A
// document without a token counts as token 0.
//
// [reference]: https://github.com/coordd/coordd/blob/main/docs/reference/guards.md#cosmos-db
package cosmos
