package cosmos_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/cosmos"
)

func Example() {
	credential, err := azidentity.NewDefaultAzureCredential(nil)
	if err != nil {
		fmt.Println(err)
		return
	}
	db, err := azcosmos.NewClient("https://billing.documents.azure.com", credential, nil)
	if err != nil {
		fmt.Println(err)
		return
	}
	container, err := db.NewContainer("billing", "invoices") // partitioned by /month
	if err != nil {
		fmt.Println(err)
		return
	}
	c, err := client.Dial([]string{"10.0.0.1:7480"})
	if err != nil {
		fmt.Println(err)
		return
	}
	defer func() { _ = c.Close(context.Background()) }()

	g := cosmos.New(container, "nightly-billing", cosmos.Partition("2026-11"))
	err = c.Run(context.Background(), "nightly-billing", func(ctx context.Context) error {
		cursor, err := g.Get(ctx, "cursor") // claims first
		if err != nil && !errors.Is(err, guard.ErrNotFound) {
			return err
		}
		return g.Batch(ctx, func(b *azcosmos.TransactionalBatch) {
			b.UpsertItem(invoice(cursor), nil)
			b.UpsertItem(next(cursor), nil)
		})
	})
	if err != nil {
		fmt.Println(err)
	}
}

// position is the document "cursor".
type position struct {
	ID    string `json:"id"`
	Month string `json:"month"`
	Done  int    `json:"done"`
}

func at(cursor []byte) (p position) {
	_ = json.Unmarshal(cursor, &p) // empty on the first run
	return p
}

func next(cursor []byte) []byte {
	text, _ := json.Marshal(position{ID: "cursor", Month: "2026-11", Done: at(cursor).Done + 1})
	return text
}

func invoice(cursor []byte) []byte {
	return fmt.Appendf(nil, `{"id":"invoice-%d","month":"2026-11"}`, at(cursor).Done)
}
