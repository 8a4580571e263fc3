// Package dynamodb guards items in DynamoDB tables.
//
//	g := dynamodb.New(client, "billing", "nightly-billing") // table, lease name
//	err := c.Run(ctx, "nightly-billing", func(ctx context.Context) error {
//		cursor, err := g.Get(ctx, "cursor") // claims first
//		if err != nil {
//			return err
//		}
//		return g.Transact(ctx, // your own items, in any table
//			types.TransactWriteItem{Put: invoice(cursor)},
//			types.TransactWriteItem{Update: account(cursor)},
//		)
//	})
//
// Here c is a client from [github.com/coordd/coordd/client]. The guard reads the fencing token from the
// context. Package [guard] describes the guarantees and errors, and lists the guards for other stores.
//
// The table must have a single string key (see [Key]). The guard needs dynamodb:GetItem, PutItem,
// UpdateItem and ConditionCheckItem on it. The [reference] lists the requests, costs and
// limitations.
//
// # Shared fence
//
// By default each lease has a fence item with the key "coordd-fence:" plus its name, and every
// write is a transaction that checks that item. After a claim, no lower token can write any item
// through the guard.
//
// Read your own items with TransactGetItems, as Get does. A transaction that passed the fence
// before the claim may still be running, and GetItem could return data that it is about to replace.
//
// # Per-item tokens
//
// With [PerItem], a write is one conditional PutItem. A former holder can still write the items that
// the new holder has not claimed.
//
// # Item format
//
// A document is stored in the binary attribute data (at most 400,000 bytes), together with
// last_fencing_token (a number), last_fencing_scope and last_fencing_write. Put replaces all of an
// item's attributes, while a claim preserves the others. Delete leaves a tombstone with
// last_fencing_deleted true (see [ExpireTombstones]).
//
// [reference]: https://github.com/coordd/coordd/blob/main/docs/reference/guards.md#dynamodb
package dynamodb
