package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/internal/retry/ddb"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store implements items.Store on a table.
type store struct {
	client  *sdk.Client
	table   string
	names   names
	scope   string
	fenced  bool          // each write checks the scope's fence
	keep    time.Duration // tombstone lifetime; 0 means forever
	checked atomic.Bool   // check has succeeded
}

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
)

func (s *store) keyOf(key string) attributes { return attributes{s.names.key: text(key)} }

// Load implements items.Store. With a shared fence it reads in a transaction, which conflicts with
// writes still in progress. GetItem could miss a write that passed the fence before the claim.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	if err := checkKey(key); err != nil {
		return items.Item{}, err
	}
	read := s.getItem
	if s.fenced {
		read = s.transactGetItem
	}
	a, err := s.get(ctx, key, read)
	if err != nil {
		return items.Item{}, err
	}
	return s.names.decode(key, a)
}

// maxReads limits the attempts of a read that is throttled or gets no response.
const maxReads = 3

// get reads an item and retries transient failures.
func (s *store) get(
	ctx context.Context, key string, read func(context.Context, string) (attributes, result),
) (attributes, error) {
	var last error
	failures := 0
	for n := range backoff.MaxConflicts {
		if err := backoff.Conflict(ctx, n, last); err != nil {
			return nil, err
		}
		item, a := read(ctx, key)
		if a.err == nil {
			return item, nil
		}
		if c, ok := errors.AsType[*types.TransactionCanceledException](a.err); ok && anyBusy(c.CancellationReasons) {
			a.outcome = ddb.Busy
		} else {
			failures++
		}
		last = a.wrap()
		if a.outcome != ddb.Lost && a.outcome != ddb.Busy || failures == maxReads {
			break
		}
	}
	return nil, last
}

func (s *store) getItem(ctx context.Context, key string) (attributes, result) {
	out, a := call(ctx, s.client.GetItem,
		&sdk.GetItemInput{TableName: &s.table, Key: s.keyOf(key), ConsistentRead: aws.Bool(true)})
	if a.err != nil {
		return nil, a
	}
	return out.Item, a
}

func (s *store) transactGetItem(ctx context.Context, key string) (attributes, result) {
	get := types.TransactGetItem{Get: &types.Get{TableName: &s.table, Key: s.keyOf(key)}}
	out, a := call(ctx, s.client.TransactGetItems,
		&sdk.TransactGetItemsInput{TransactItems: []types.TransactGetItem{get}})
	switch {
	case a.err != nil:
		return nil, a
	case len(out.Responses) != 1:
		return nil, result{
			outcome: ddb.Lost, err: fmt.Errorf("TransactGetItems returned %d items, want 1", len(out.Responses)),
		}
	}
	return out.Responses[0].Item, a
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	var expires time.Time
	request := w.Next.WriteID
	if w.Next.Deleted && s.keep > 0 {
		expires = time.Now().Add(s.keep) // fencing does not depend on this clock
		request = fmt.Sprintf("%s-%x", request, expires.Unix())
	}

	c := s.names.replaces(w.Prev)
	if s.fenced && w.Prev.Data != nil { // Transact changes data without a new write ID
		s.names.requireData(&c, w.Prev.Data)
	}
	return "", s.write(ctx, w.Key, w.Next.Token, request, types.TransactWriteItem{Put: &types.Put{
		TableName:                           &s.table,
		Item:                                s.names.encode(w.Key, w.Next, expires),
		ConditionExpression:                 &c.expression,
		ExpressionAttributeNames:            c.names,
		ExpressionAttributeValues:           c.values,
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}})
}

// Raise implements items.Raiser. It preserves the other attributes.
func (s *store) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	c := s.names.hasMeta(prev.Meta)
	c.names["#s"] = s.names.scope
	c.values[":t"], c.values[":s"], c.values[":w"] = number(next.Token), text(next.Scope), text(next.WriteID)
	return "", s.write(ctx, key, next.Token, next.WriteID, types.TransactWriteItem{Update: &types.Update{
		TableName:                           &s.table,
		Key:                                 s.keyOf(key),
		UpdateExpression:                    aws.String("SET #t = :t, #s = :s, #w = :w"),
		ConditionExpression:                 &c.expression,
		ExpressionAttributeNames:            c.names,
		ExpressionAttributeValues:           c.values,
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}})
}

// write sends a Put or Update. With a shared fence it uses a transaction that checks for token t,
// with request as the ClientRequestToken.
func (s *store) write(
	ctx context.Context, key string, t tokens.Token, request string, w types.TransactWriteItem,
) error {
	if err := checkKey(key); err != nil {
		return err
	}
	if err := s.ensureChecked(ctx); err != nil {
		return err
	}

	var a result
	switch {
	case s.fenced:
		_, a = call(ctx, s.client.TransactWriteItems, &sdk.TransactWriteItemsInput{
			ClientRequestToken: &request,
			TransactItems:      []types.TransactWriteItem{s.fenceCheck(t), w},
		})
	case w.Put != nil:
		_, a = call(ctx, s.client.PutItem, putItem(w.Put))
	default:
		_, a = call(ctx, s.client.UpdateItem, updateItem(w.Update))
	}
	return s.swapError(key, a)
}

// swapError converts the result of a write to the errors of items.Store.Swap.
func (s *store) swapError(key string, a result) error {
	if c, ok := errors.AsType[*types.ConditionalCheckFailedException](a.err); ok {
		return a.wrapRetried(s.conflict(key, c.Item))
	}

	c, ok := errors.AsType[*types.TransactionCanceledException](a.err)
	if !ok || len(c.CancellationReasons) != 2 {
		return a.wrap()
	}

	switch fence, item := c.CancellationReasons[0], c.CancellationReasons[1]; {
	case failed(fence):
		return a.wrapRetried(s.moved(fence.Item))
	case failed(item):
		return a.wrapRetried(s.conflict(key, item.Item))
	case anyBusy(c.CancellationReasons):
		a.outcome = ddb.Busy
	}
	return a.wrap()
}

// conflict returns the error for a failed condition on the item.
func (s *store) conflict(key string, current attributes) error {
	if len(current) == 0 {
		return &items.ConflictError{} // the item is missing or was not returned
	}
	found, err := s.names.decode(key, current)
	if err != nil {
		return err
	}
	return &items.ConflictError{Current: &found}
}

func failed(r types.CancellationReason) bool { return aws.ToString(r.Code) == "ConditionalCheckFailed" }

// anyBusy reports whether a transaction was canceled for a transient reason.
func anyBusy(reasons []types.CancellationReason) bool {
	transient := []string{"TransactionConflict", "ThrottlingError", "ProvisionedThroughputExceeded"}
	return slices.ContainsFunc(reasons, func(r types.CancellationReason) bool {
		return slices.Contains(transient, aws.ToString(r.Code))
	})
}

// checkKey rejects the keys that are reserved for fences.
func checkKey(key string) error {
	if strings.HasPrefix(key, fencePrefix) {
		return guard.Invalidf("key", key, "a key without the prefix %s (reserved for fences)", fencePrefix)
	}
	return nil
}

func putItem(p *types.Put) *sdk.PutItemInput {
	return &sdk.PutItemInput{
		TableName:                           p.TableName,
		Item:                                p.Item,
		ConditionExpression:                 p.ConditionExpression,
		ExpressionAttributeNames:            p.ExpressionAttributeNames,
		ExpressionAttributeValues:           p.ExpressionAttributeValues,
		ReturnValuesOnConditionCheckFailure: p.ReturnValuesOnConditionCheckFailure,
	}
}

func updateItem(u *types.Update) *sdk.UpdateItemInput {
	return &sdk.UpdateItemInput{
		TableName:                           u.TableName,
		Key:                                 u.Key,
		UpdateExpression:                    u.UpdateExpression,
		ConditionExpression:                 u.ConditionExpression,
		ExpressionAttributeNames:            u.ExpressionAttributeNames,
		ExpressionAttributeValues:           u.ExpressionAttributeValues,
		ReturnValuesOnConditionCheckFailure: u.ReturnValuesOnConditionCheckFailure,
	}
}
