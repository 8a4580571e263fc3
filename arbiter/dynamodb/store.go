// Package dynamodb keeps a cluster's arbiter in a DynamoDB table. To protect your own items with
// fencing tokens, use [github.com/coordd/coordd/tokens/guard/dynamodb].
//
// Most programs give a [URL] to [github.com/coordd/coordd/member] instead of importing this
// package. If you configure a node yourself, call [Open] and put the store in a
// [github.com/coordd/coordd/arbiter/replicated.Replica]. Package [arbiter] lists the steps.
//
// Each register is one item. The store uses strongly consistent reads and conditional writes. It does
// its own retries, because the SDK's retries hide whether an earlier try may have taken effect.
//
// [URL]: https://github.com/coordd/coordd/blob/main/docs/reference/stores.md
package dynamodb

import (
	"cmp"
	"context"
	"errors"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
)

// Store is an arbiter.Store backed by one table. Call Close when done.
//
// A call takes at most Config.Timeout, including retries. A write that was throttled or could not
// connect returns ErrUnreachable. Its outcome is unknown only if a request was sent and got no
// definite response. An item that is not a register yields ErrUnreachable and ErrNotRegister.
//
// Calls are independent: a failed one never delays another. Callers must limit their concurrency.
type Store struct {
	client      *sdk.Client
	calls       *remote.Caller
	credentials *remote.Credential[aws.Credentials]
	table       string
}

var _ arbiter.Lister = (*Store)(nil)

// Close closes idle connections. It does not interrupt calls in flight.
func (s *Store) Close() {
	s.credentials.Close()
	s.calls.Close()
}

// Health summarizes the store's recent calls.
func (s *Store) Health() arbiter.Health { return s.calls.Health() }

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	var item item
	if _, err := s.do(ctx, func(ctx context.Context) error {
		out, err := s.client.GetItem(ctx, &sdk.GetItemInput{
			TableName:      &s.table,
			Key:            keyOf(key),
			ConsistentRead: aws.Bool(true),
		})
		if err == nil {
			item = out.Item
		}
		return err
	}); err != nil {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}

	r, err := decode(key, item)
	if errors.Is(err, arbiter.ErrNotRegister) {
		return arbiter.Register{}, arbiter.Unreachable(key, err)
	}
	return r, err
}

// CompareAndSwap implements arbiter.Store.
func (s *Store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := arbiter.Validate(key, w.Data); err != nil {
		return err
	}

	in := &sdk.PutItemInput{
		TableName:                           &s.table,
		Item:                                encode(key, cmp.Or(w.Version, from+1), w),
		ReturnValuesOnConditionCheckFailure: types.ReturnValuesOnConditionCheckFailureAllOld,
	}

	setCondition(in, from, w.Replaces)
	var (
		failed bool // the write condition failed
		item   item
	)

	lost, err := s.do(ctx, func(ctx context.Context) error {
		_, err := s.client.PutItem(ctx, in)
		if c, ok := errors.AsType[*types.ConditionalCheckFailedException](err); ok {
			failed = true
			item = c.Item
			return nil
		}
		return err
	})

	switch {
	case err != nil:
		return remote.Failed(key, err, lost)
	case failed:
		found, err := decode(key, item)
		return remote.Resolve(key, from, w, found, err, lost)
	default:
		return nil
	}
}

// setCondition makes the write conditional on the register having version from and, unless it is
// zero, the given nonce.
func setCondition(in *sdk.PutItemInput, from arbiter.Version, nonce arbiter.Nonce) {
	if from == 0 {
		in.ConditionExpression = aws.String("attribute_not_exists(#key)")
		in.ExpressionAttributeNames = map[string]string{"#key": keyAttribute}
		return
	}

	in.ConditionExpression = aws.String("#version = :from")
	in.ExpressionAttributeNames = map[string]string{"#version": versionAttribute}
	in.ExpressionAttributeValues = item{":from": number(from)}
	if nonce != (arbiter.Nonce{}) {
		*in.ConditionExpression += " AND #nonce = :nonce"
		in.ExpressionAttributeNames["#nonce"], in.ExpressionAttributeValues[":nonce"] = nonceAttribute,
			text(nonce.String())
	}
}

// Keys implements arbiter.Lister with a strongly consistent scan. It needs dynamodb:Scan.
func (s *Store) Keys(ctx context.Context) (keys []string, _ error) {
	in := &sdk.ScanInput{
		TableName: &s.table, ConsistentRead: aws.Bool(true), ProjectionExpression: aws.String(keyAttribute),
	}

	for {
		page, err := admin(ctx, s.client.Scan, in)
		if err != nil {
			return nil, err
		}
		for _, i := range page.Items {
			key, ok := i[keyAttribute].(*types.AttributeValueMemberS)
			if !ok {
				return nil, invalidAttribute(i, keyAttribute, "a string")
			}
			keys = append(keys, key.Value)
		}
		in.ExclusiveStartKey = page.LastEvaluatedKey
		if len(page.LastEvaluatedKey) == 0 {
			return keys, nil
		}
	}
}

// Erase implements arbiter.Eraser. It needs dynamodb:DeleteItem.
func (s *Store) Erase(ctx context.Context, key string) error {
	_, err := admin(ctx, s.client.DeleteItem, &sdk.DeleteItemInput{TableName: &s.table, Key: keyOf(key)})
	return err
}
