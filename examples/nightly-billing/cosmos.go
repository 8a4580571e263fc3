package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/cosmos"
)

// cosmosKey is the environment variable for the account key. Without it, the default Azure
// credential is used, and the database and container must already exist.
const cosmosKey = "COSMOS_KEY"

// cosmosDatabase holds the container, which is partitioned by /night.
const cosmosDatabase = "billing"

// cosmosLedger stores one document per invoice and a cursor document with the next customer.
type cosmosLedger struct {
	client    *azcosmos.Client
	container *azcosmos.ContainerClient
	guard     *cosmos.Guard
	partition azcosmos.PartitionKey
	night     string
}

// cosmosDocument is an invoice, or the cursor if Next is set.
type cosmosDocument struct {
	ID    string       `json:"id"`
	Night string       `json:"night"`
	By    string       `json:"by,omitempty"`
	Token tokens.Token `json:"token,omitempty"`
	Next  int          `json:"next,omitempty"`
}

func openCosmos(_ context.Context, o *options) (ledger, error) {
	client, err := cosmosClient(o.at)
	if err != nil {
		return nil, err
	}
	container, err := client.NewContainer(cosmosDatabase, o.table)
	if err != nil {
		return nil, err
	}
	return &cosmosLedger{
		client, container, cosmos.New(container, o.lease, cosmos.Partition(o.night)),
		azcosmos.NewPartitionKeyString(o.night), o.night,
	}, nil
}

func cosmosClient(endpoint string) (*azcosmos.Client, error) {
	if key := os.Getenv(cosmosKey); key != "" {
		credential, err := azcosmos.NewKeyCredential(key)
		if err != nil {
			return nil, err
		}
		return azcosmos.NewClientWithKey(endpoint, credential, nil)
	}
	credential, err := azidentity.NewDefaultAzureCredential(nil)
	if err != nil {
		return nil, err
	}
	return azcosmos.NewClient(endpoint, credential, nil)
}

func (l *cosmosLedger) prepare(ctx context.Context) error {
	if os.Getenv(cosmosKey) == "" {
		return nil
	}
	_, err := l.client.CreateDatabase(ctx, azcosmos.DatabaseProperties{ID: cosmosDatabase}, nil)
	if err != nil && status(err) != http.StatusConflict {
		return err
	}
	database, err := l.client.NewDatabase(cosmosDatabase)
	if err != nil {
		return err
	}
	_, err = database.CreateContainer(ctx, azcosmos.ContainerProperties{
		ID: l.container.ID(), PartitionKeyDefinition: azcosmos.PartitionKeyDefinition{Paths: []string{"/night"}},
	}, nil)
	if err != nil && status(err) != http.StatusConflict {
		return err
	}
	return nil
}

func status(err error) int {
	if response, ok := errors.AsType[*azcore.ResponseError](err); ok {
		return response.StatusCode
	}
	return 0
}

func (l *cosmosLedger) next(ctx context.Context) (int, error) {
	content, err := l.guard.Get(ctx, "cursor") // Get claims the fence before it reads
	if errors.Is(err, guard.ErrNotFound) {
		return 1, nil
	}
	if err != nil {
		return 0, err
	}
	var cursor cosmosDocument
	err = json.Unmarshal(content, &cursor)
	return cursor.Next, err
}

func (l *cosmosLedger) bill(ctx context.Context, customer int, by string) error {
	f, err := guard.From(ctx, l.guard.Scope())
	if err != nil {
		return err
	}
	invoice, err := json.Marshal(cosmosDocument{ID: invoiceID(customer), Night: l.night, By: by, Token: f.Token})
	if err != nil {
		return err
	}
	cursor, err := json.Marshal(cosmosDocument{ID: "cursor", Night: l.night, Next: customer + 1})
	if err != nil {
		return err
	}
	return l.guard.Batch(ctx, func(b *azcosmos.TransactionalBatch) {
		b.UpsertItem(invoice, nil)
		b.UpsertItem(cursor, nil)
	})
}

func invoiceID(customer int) string { return fmt.Sprintf("invoice-%d", customer) }

func (l *cosmosLedger) invoices(ctx context.Context) (all []invoice, err error) {
	for customer := 1; customer <= customers; customer++ {
		r, err := l.container.ReadItem(ctx, l.partition, invoiceID(customer), nil)
		if status(err) == http.StatusNotFound {
			continue // not billed yet
		}
		if err != nil {
			return nil, err
		}
		var d cosmosDocument
		if err := json.Unmarshal(r.Value, &d); err != nil {
			return nil, err
		}
		all = append(all, invoice{customer, d.By, d.Token})
	}
	return all, nil
}

func (l *cosmosLedger) fence() guard.Guard { return l.guard }

func (l *cosmosLedger) close() error {
	l.client.Close()
	return nil
}

func (l *cosmosLedger) String() string {
	return "Cosmos DB partition " + l.night
}
