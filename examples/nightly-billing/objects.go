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

// objectLedger is a publication in an object store: a night's invoices, and the letters that
// go with them, in two files. All who read see both as they were written together.
type objectLedger struct {
	guard publisher
	key   string
	// read reads an object as a whole.
	read func(ctx context.Context, object string) ([]byte, error)
}

// publisher is a guard of S3 or of Azure Blob Storage.
type publisher interface {
	guard.Guard
	Publish(ctx context.Context, key string, files map[string]io.ReadSeeker) error
	Published(ctx context.Context, key string) (guard.Publication, error)
}

// invoicesFile is the file that is read again.
const invoicesFile = "invoices.json"

func publication(night string) (key string) { return "billing/" + night }

func (l *objectLedger) next(ctx context.Context) (int, error) {
	if err := l.guard.Claim(ctx, l.key); err != nil { // reading what is published claims nothing
		return 0, err
	}
	all, err := l.invoices(ctx)
	return len(all) + 1, err
}

// bill publishes all invoices of the night anew. Since next has claimed, nobody but a newer
// holder has added any, and then the guard refuses these.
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
	return nil, fmt.Errorf("no file %q in what is published under %q", invoicesFile, l.key)
}

func (l *objectLedger) close() error { return nil }
