package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/internal/backoff"
	"github.com/coordd/coordd/tokens/guard/items"
)

// store is the table, as items wants it.
type store struct {
	client *sdk.Client
	table  string
	names  names
	scope  string
	fenced bool          // each write checks the scope's fence
	keep   time.Duration // of tombstones; 0: for ever
	looked atomic.Bool   // the table was found fit
}

var (
	_ items.Store  = (*store)(nil)
	_ items.Raiser = (*store)(nil)
)

func (s *store) keyOf(key string) attributes { return attributes{s.names.key: text(key)} }

// Load implements items.Store. Beside a fence it reads in a transaction: while one that the
// fence has let through is being carried out, GetItem may still find what was there before
// it, also when the fence has been raised since. A transaction is refused until then.
func (s *store) Load(ctx context.Context, key string) (items.Item, error) {
	if err := reserved(key); err != nil {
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

// reads is how often an item is read at most, where no answer comes.
const reads = 3

// get reads an item; transactions in the way of that are waited for.
func (s *store) get(ctx context.Context, key string, read func(context.Context, string) (attributes, answer)) (attributes, error) {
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
			a.fate = busy
		} else {
			failures++
		}
		last = a.told()
		if a.fate != lost && a.fate != busy || failures == reads {
			break
		}
	}
	return nil, last
}

func (s *store) getItem(ctx context.Context, key string) (attributes, answer) {
	out, a := call(ctx, s.client.GetItem, &sdk.GetItemInput{TableName: &s.table, Key: s.keyOf(key), ConsistentRead: aws.Bool(true)})
	if a.err != nil {
		return nil, a
	}
	return out.Item, a
}

func (s *store) transactGetItem(ctx context.Context, key string) (attributes, answer) {
	get := types.TransactGetItem{Get: &types.Get{TableName: &s.table, Key: s.keyOf(key)}}
	out, a := call(ctx, s.client.TransactGetItems, &sdk.TransactGetItemsInput{TransactItems: []types.TransactGetItem{get}})
	switch {
	case a.err != nil:
		return nil, a
	case len(out.Responses) != 1:
		return nil, answer{fate: lost, err: fmt.Errorf("%d items in the answer to a read of one", len(out.Responses))}
	}
	return out.Responses[0].Item, a
}

// Swap implements items.Store.
func (s *store) Swap(ctx context.Context, w items.Swap) (string, error) {
	var expires time.Time
	request := w.Next.WriteID
	if w.Next.Deleted && s.keep > 0 {
		expires = time.Now().Add(s.keep) // no guard decides by it
		request = fmt.Sprintf("%s-%x", request, expires.Unix())
	}
	c := s.names.replaces(w.Prev)
	if s.fenced && w.Prev.Data != nil { // Transact changes data without a new write id
		s.names.holds(&c, w.Prev.Data)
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

// Raise implements items.Raiser. It leaves all other attributes as they are.
func (s *store) Raise(ctx context.Context, key string, prev items.Item, next items.Meta) (string, error) {
	c := s.names.is(prev.Meta)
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

// write sends a Put or an Update, under token t: by itself, or behind a check of the fence
// with request as ClientRequestToken.
func (s *store) write(ctx context.Context, key string, t tokens.Token, request string, w types.TransactWriteItem) error {
	if err := reserved(key); err != nil {
		return err
	}
	if err := s.look(ctx); err != nil {
		return err
	}
	var a answer
	switch {
	case s.fenced:
		_, a = call(ctx, s.client.TransactWriteItems, &sdk.TransactWriteItemsInput{
			ClientRequestToken: &request,
			TransactItems:      []types.TransactWriteItem{s.fenceIs(t), w},
		})
	case w.Put != nil:
		_, a = call(ctx, s.client.PutItem, putItem(w.Put))
	default:
		_, a = call(ctx, s.client.UpdateItem, updateItem(w.Update))
	}
	return s.refusal(key, a)
}

// refusal makes of a write's answer what items wants.
func (s *store) refusal(key string, a answer) error {
	if c, ok := errors.AsType[*types.ConditionalCheckFailedException](a.err); ok {
		return a.mark(s.changed(key, c.Item))
	}
	c, ok := errors.AsType[*types.TransactionCanceledException](a.err)
	if !ok || len(c.CancellationReasons) != 2 {
		return a.told()
	}
	switch fence, item := c.CancellationReasons[0], c.CancellationReasons[1]; {
	case failed(fence):
		return a.mark(s.moved(fence.Item))
	case failed(item):
		return a.mark(s.changed(key, item.Item))
	case anyBusy(c.CancellationReasons):
		a.fate = busy
	}
	return a.told()
}

// changed is the refusal of a write since another item is there.
func (s *store) changed(key string, now attributes) error {
	if len(now) == 0 {
		return &items.ConflictError{} // nothing is there, or it was not told
	}
	found, err := s.names.decode(key, now)
	if err != nil {
		return err
	}
	return &items.ConflictError{Current: &found}
}

func failed(r types.CancellationReason) bool { return aws.ToString(r.Code) == "ConditionalCheckFailed" }

// anyBusy reports whether a transaction was refused for what may be over the next time.
func anyBusy(reasons []types.CancellationReason) bool {
	for _, r := range reasons {
		switch aws.ToString(r.Code) {
		case "TransactionConflict", "ThrottlingError", "ProvisionedThroughputExceeded":
			return true
		}
	}
	return false
}

// reserved refuses keys that fences have.
func reserved(key string) error {
	if strings.HasPrefix(key, fencePrefix) {
		return &guard.InvalidError{Field: "key", Value: key, Want: "one that does not begin with " + fencePrefix + ", as those of fences do"}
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
