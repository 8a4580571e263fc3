package dynamodb

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// fencePrefix begins the keys of fences; a scope's name follows.
const fencePrefix = "coordd-fence:"

// fence is the scope's item in the same table: key, token, scope and a write id. Nothing
// deletes it.
type fence store

var _ items.Fence = (*fence)(nil)

func (f *fence) key() string { return fencePrefix + f.scope }

// Raise implements items.Fence. To a condition a fraction is lower than a token as well, so the
// fence is read first, and replaced only as it was found.
func (f *fence) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	s := (*store)(f)
	if err := s.look(ctx); err != nil {
		return 0, err
	}
	now, err := f.Read(ctx)
	if err != nil || now >= t {
		return now, err
	}
	_, a := call(ctx, s.client.UpdateItem, f.raising(now, t))
	if c, ok := errors.AsType[*types.ConditionalCheckFailedException](a.err); ok {
		if now, err = f.decode(c.Item); err == nil && now < t {
			err = fmt.Errorf("%w: the fence of %q was raised to %v meanwhile", guard.ErrBusy, s.scope, now)
		}
		return now, err
	}
	return t, a.told()
}

// raising is the request that raises the fence from a token to the next; from 0 where there is none.
func (f *fence) raising(from, to tokens.Token) *sdk.UpdateItemInput {
	in := &sdk.UpdateItemInput{
		TableName:                &f.table,
		Key:                      (*store)(f).keyOf(f.key()),
		UpdateExpression:         aws.String("SET #t = :t, #s = :s, #w = :w"),
		ConditionExpression:      aws.String("attribute_not_exists(#t)"),
		ExpressionAttributeNames: map[string]string{"#t": f.names.token, "#s": f.names.scope, "#w": f.names.write},
		ExpressionAttributeValues: attributes{
			":t": number(to), ":s": text(f.scope), ":w": text("claim-" + rand.Text()),
		},
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}
	if from != 0 {
		in.ConditionExpression = aws.String("#t = :pt")
		in.ExpressionAttributeValues[":pt"] = number(from)
	}
	return in
}

// Read implements items.Fence.
func (f *fence) Read(ctx context.Context) (tokens.Token, error) {
	s := (*store)(f)
	a, err := s.get(ctx, f.key(), s.getItem)
	if err != nil {
		return 0, err
	}
	return f.decode(a)
}

func (f *fence) decode(a attributes) (tokens.Token, error) {
	if _, null := a[f.names.token].(*types.AttributeValueMemberNULL); null {
		return 0, &guard.CorruptTokenError{Key: f.key(), Field: f.names.token, Value: "NULL"}
	}
	return f.names.decodeToken(f.key(), a)
}

// fenceIs checks, in a transaction, that the fence is exactly at t. Until the transaction
// has ended nobody else raises it.
func (s *store) fenceIs(t tokens.Token) types.TransactWriteItem {
	return types.TransactWriteItem{ConditionCheck: &types.ConditionCheck{
		TableName:                           &s.table,
		Key:                                 s.keyOf((*fence)(s).key()),
		ConditionExpression:                 aws.String("#t = :t"),
		ExpressionAttributeNames:            map[string]string{"#t": s.names.token},
		ExpressionAttributeValues:           attributes{":t": number(t)},
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}}
}

// moved is the refusal of a transaction by the fence, which was found as it is.
func (s *store) moved(found attributes) error {
	now, err := (*fence)(s).decode(found)
	if err != nil {
		return err
	}
	return fmt.Errorf("%w: it is at %v", items.ErrFenceMismatch, now)
}
