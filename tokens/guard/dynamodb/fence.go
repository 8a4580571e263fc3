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

// fencePrefix plus the scope is the key of a fence item.
const fencePrefix = "coordd-fence:"

// fence accesses the scope's fence item, which is never deleted.
type fence store

var _ items.Fence = (*fence)(nil)

func (f *fence) key() string { return fencePrefix + f.scope }

// Raise implements items.Fence. It reads the fence and then compares for equality, because a
// less-than condition would silently overwrite a corrupt, fractional value.
func (f *fence) Raise(ctx context.Context, t tokens.Token) (tokens.Token, error) {
	s := (*store)(f)
	if err := s.ensureChecked(ctx); err != nil {
		return 0, err
	}

	current, err := f.Read(ctx)
	if err != nil || current >= t {
		return current, err
	}

	_, a := call(ctx, s.client.UpdateItem, f.raiseRequest(current, t))
	if c, ok := errors.AsType[*types.ConditionalCheckFailedException](a.err); ok {
		if current, err = f.decode(c.Item); err == nil && current < t {
			err = fmt.Errorf("%w: the fence of %q was concurrently raised to %v", guard.ErrBusy, s.scope, current)
		}
		return current, err
	}
	return t, a.wrap()
}

// raiseRequest builds the update of the fence. from is 0 if the fence does not exist.
func (f *fence) raiseRequest(from, to tokens.Token) *sdk.UpdateItemInput {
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
	if stored, ok := a[f.names.scope].(*types.AttributeValueMemberS); ok && stored.Value != "" &&
		stored.Value != f.scope {
		return 0, &guard.ScopeError{Key: f.key(), Scope: f.scope, Stored: stored.Value}
	}
	if _, null := a[f.names.token].(*types.AttributeValueMemberNULL); null {
		return 0, &guard.CorruptTokenError{Key: f.key(), Field: f.names.token, Value: "NULL"}
	}
	return f.names.decodeToken(f.key(), a)
}

// fenceCheck returns a transaction item that requires the fence to equal t. It also keeps the fence
// from being raised until the transaction ends.
func (s *store) fenceCheck(t tokens.Token) types.TransactWriteItem {
	return types.TransactWriteItem{ConditionCheck: &types.ConditionCheck{
		TableName:                           &s.table,
		Key:                                 s.keyOf((*fence)(s).key()),
		ConditionExpression:                 aws.String("#t = :t"),
		ExpressionAttributeNames:            map[string]string{"#t": s.names.token},
		ExpressionAttributeValues:           attributes{":t": number(t)},
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}}
}

// moved returns the error for a failed fenceCheck, given the fence item from the response.
func (s *store) moved(found attributes) error {
	current, err := (*fence)(s).decode(found)
	if err != nil {
		return err
	}
	return fmt.Errorf("%w: found %v", items.ErrFenceMismatch, current)
}
