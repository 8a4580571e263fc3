package blobguard_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/tokens/guard"
	blobguard "github.com/coordd/coordd/tokens/guard/blob"
)

// ctx is the context of the lease "nightly-billing".
func Example() {
	bill := func(ctx context.Context, client *container.Client) error {
		g := blobguard.New(client, "nightly-billing")
		night, err := g.Get(ctx, "cursor") // claims first
		if err != nil && !errors.Is(err, guard.ErrNotFound) {
			return err
		}
		invoices, totals := fmt.Appendf(nil, "invoices of %s", night), fmt.Appendf(nil, "totals of %s", night)
		return g.Publish(ctx, "invoices/latest", map[string]io.ReadSeeker{
			"invoices.csv": bytes.NewReader(invoices),
			"totals.txt":   bytes.NewReader(totals),
		}) // guard.ErrStale if a newer holder has claimed
	}
	_ = bill
}

// A reader needs no token.
func ExampleGuard_Published() {
	read := func(ctx context.Context, client *container.Client) error {
		p, err := blobguard.New(client, "nightly-billing").Published(ctx, "invoices/latest")
		if err != nil {
			return err
		}
		for _, f := range p.Files {
			r, err := client.NewBlobClient(f.Object).DownloadStream(ctx, nil)
			if err != nil {
				return err
			}
			defer r.Body.Close()
			fmt.Println(f.Name, f.Size, f.SHA256)
		}
		return nil
	}
	_ = read
}
