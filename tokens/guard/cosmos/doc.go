// Package cosmos guards documents in Azure Cosmos DB (API for NoSQL) with fencing tokens.
//
// One fence document per partition (id "fence-" and the base64url of the lease's name, time to
// live -1) stands for all documents of a scope there. A claim patches it on the condition
//
//	FROM c WHERE c.last_fencing_token <= 17 AND c.last_fencing_token >= 1
//	  AND FLOOR(c.last_fencing_token) = c.last_fencing_token
//
// so that what is no token stays as it is, for ErrCorruptToken. The patch sets the time to live too,
// whoever has made the fence; where there is none the claim creates it. From the claim's
// return on no lower token changes anything in that partition by a guard of that scope: every
// write is a transactional batch, whose first operation patches the fence on the condition
//
//	FROM c WHERE c.last_fencing_token = 17 AND c.last_fencing_write = '…'
//
// with the write id of the batch before it, and leaves its own. Put, Update and Delete write
// one document that way: they create it, or replace it under If-Match, which names the
// version, so that there the fence's token is enough. Batch carries out operations of the
// caller's own, all or none:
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
// For containers that are partitioned by /id there is PerDocument.
//
// # Documents
//
// Data are bytes, kept as base64 in last_fencing_data, except those that are the document
// itself: a JSON object whose "id" is the document's. To that the guard adds the partition key
// (and refuses another) and its own fields. Get returns such a document, and one that another
// program or Batch has written, without the guard's fields and those that the store adds
// (_etag and the like): the same values, not the same bytes, and numbers as the store keeps
// them. So an Update of a document leaves it one.
//
// A key of letters, digits and . _ : @ - (a letter or digit first, no . last, not beginning
// with "fence-" or "key-") is the document's id; any other key's id is "key-" and its
// base64url. Delete leaves a document with last_fencing_deleted and no data: queries of the
// caller's own have to leave it out. A document without a token, as other programs and Batch
// write it, counts as one of token 0.
//
// # What is not promised
//
// Writers that go round the guard are not held up; each partition has a fence of its own, so
// that a claim covers the guard's partition only. Under a default consistency of the account
// below Session, reads are not certain to be of the newest state, though writes are guarded; under
// Session (the store's default) a Get sees what lower tokens wrote and what this guard did, and
// what another process of the same holder wrote perhaps not yet. HighestToken asks a partition's
// fence by a write, and is always right; with PerDocument it is a read like the others, so
// that such a guard is no state for httpguard. After a failover to
// another region without Strong consistency the newest writes may be lost, a claim among
// them: ErrFenceLost tells only those who knew it. Accounts with several write regions are
// refused when the guard looks at its container at the first call; one that is changed to that
// afterwards is not noticed. Refused beside a fence is a container with unique keys, too: the
// fence, tombstones and data that are no JSON object lack them, and a partition takes only one
// document that does.
//
// # Cost
//
// The patch of the fence adds to each batch what a patch of a small document costs; Charge reports
// all charges. A partition takes 10,000 RU/s at most. Each guard reads its container
// before its first requests, for the path of the partition key (with Entra ID that takes the
// action Microsoft.DocumentDB/databaseAccounts/readMetadata).
package cosmos
