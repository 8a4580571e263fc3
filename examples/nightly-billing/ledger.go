package main

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/coordd/coordd/tokens"
)

// customers is the number of customers to bill each night. They are numbered from 1.
const customers = 6

// invoice records which worker billed a customer, and with which token.
type invoice struct {
	Customer int          `json:"customer"`
	By       string       `json:"by"`
	Token    tokens.Token `json:"token"`
}

// ledger stores invoices behind a fencing guard. Its methods take the token from ctx.
type ledger interface {
	// prepare creates any missing tables, buckets or containers.
	prepare(ctx context.Context) error
	// next returns the first customer without an invoice for this night. It claims the fence before
	// reading, so that an earlier holder cannot add an invoice afterwards.
	next(ctx context.Context) (int, error)
	// bill writes a customer's invoice and related data atomically.
	bill(ctx context.Context, customer int, by string) error
	// invoices returns this night's invoices. It needs no token.
	invoices(ctx context.Context) ([]invoice, error)
	close() error
	fmt.Stringer
}

var ledgers = map[string]func(context.Context, *options) (ledger, error){
	"sqlite":   openSQL,
	"postgres": openSQL,
	"mariadb":  openSQL,
	"dynamodb": openDynamoDB,
	"cosmos":   openCosmos,
	"s3":       openS3,
	"blob":     openBlob,
	"http":     openHTTP,
}

func open(ctx context.Context, o *options) (ledger, error) {
	f := ledgers[o.store]
	if f == nil {
		return nil, fmt.Errorf("unknown --store %q: want one of %q", o.store, slices.Sorted(maps.Keys(ledgers)))
	}
	return f(ctx, o)
}
