package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/coordd/coordd/tokens/guard"
)

// objectLedger publishes a night's invoices and letters as two files in an object store. Readers
// always see a matching pair.
type objectLedger struct {
	guard publisher
	key   string
	// read returns the content of an object.
	read func(ctx context.Context, object string) ([]byte, error)
}

// publisher is implemented by the S3 and Azure Blob Storage guards.
type publisher interface {
	guard.Guard
	Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error
	Published(ctx context.Context, key string) (guard.Publication, error)
}

const invoicesFile = "invoices.json"

func publication(night string) (key string) { return "billing/" + night }

func (l *objectLedger) next(ctx context.Context) (int, error) {
	if err := l.guard.Claim(ctx, l.key); err != nil { // Published does not claim the fence
		return 0, err
	}
	all, err := l.invoices(ctx)
	return len(all) + 1, err
}

// bill republishes all of the night's invoices. After the claim in next, only a newer holder can
// have changed them, and in that case the guard rejects this write.
func (l *objectLedger) bill(ctx context.Context, customer int, by string) error {
	f, err := guard.From(ctx, l.guard.Scope())
	if err != nil {
		return err
	}
	all, err := l.invoices(ctx)
	if err != nil {
		return err
	}
	all = append(all, invoice{customer, by, f.Token})
	content, err := json.Marshal(all)
	if err != nil {
		return err
	}
	var letters bytes.Buffer
	for _, i := range all {
		fmt.Fprintf(&letters, "Customer %d, please pay.\n", i.Customer)
	}
	return l.guard.Publish(ctx, l.key, map[string]io.ReadSeeker{
		invoicesFile:  bytes.NewReader(content),
		"letters.txt": bytes.NewReader(letters.Bytes()),
	})
}

func (l *objectLedger) invoices(ctx context.Context) (all []invoice, err error) {
	p, err := l.guard.Published(ctx, l.key)
	if errors.Is(err, guard.ErrNotFound) {
		return nil, nil // not billed yet
	}
	if err != nil {
		return nil, err
	}
	for _, f := range p.Files {
		if f.Name != invoicesFile {
			continue
		}
		content, err := l.read(ctx, f.Object)
		if err != nil {
			return nil, err
		}
		return all, json.Unmarshal(content, &all)
	}
	return nil, fmt.Errorf("file %q is missing from publication %q", invoicesFile, l.key)
}

func (l *objectLedger) close() error { return nil }
