package dynamodb

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"
	"github.com/aws/smithy-go"

	"github.com/coordd/coordd/internal/retry/ddb"
	"github.com/coordd/coordd/tokens/guard"
)

// Check returns a *guard.InvalidError if the table is unsuitable. The table must exist, have a
// single string key (see Key), not be an eventually consistent global table, and not use one of the
// guard's attributes for TTL. Checks that lack the DescribeTable or DescribeTimeToLive permission
// are skipped.
//
// The guard runs Check before each write until it has succeeded once.
func (g *Guard) Check(ctx context.Context) error {
	if g.Err != nil {
		return g.Err
	}
	return g.store.check(ctx)
}

// ensureChecked runs check until it succeeds once. An inconclusive check does not block the write.
func (s *store) ensureChecked(ctx context.Context) error {
	if s.checked.Load() {
		return nil
	}
	err := s.check(ctx)
	switch {
	case err == nil:
		s.checked.Store(true)
	case errors.Is(err, guard.ErrInvalid) || errors.Is(err, guard.ErrNotSent):
		return err
	}
	return nil
}

func (s *store) check(ctx context.Context) error {
	out, a := call(ctx, s.client.DescribeTable, &sdk.DescribeTableInput{TableName: &s.table})
	if _, absent := errors.AsType[*types.ResourceNotFoundException](a.err); absent {
		return s.invalidTable("a table that exists in this account and region")
	}

	switch {
	case a.denied():
		return nil
	case a.err != nil:
		return a.wrap()
	}
	if err := s.checkTable(out.Table); err != nil {
		return err
	}

	ttl, a := call(ctx, s.client.DescribeTimeToLive, &sdk.DescribeTimeToLiveInput{TableName: &s.table})
	switch {
	case a.denied():
		return nil
	case a.err != nil:
		return a.wrap()
	}
	return s.checkTimeToLive(ttl.TimeToLiveDescription)
}

// authErrors report invalid credentials. Valid ones may still be allowed to describe the table.
var authErrors = []string{"ExpiredTokenException", "UnrecognizedClientException", "InvalidSignatureException"}

// denied reports whether the request was rejected permanently.
func (r result) denied() bool {
	apiErr, ok := errors.AsType[smithy.APIError](r.err)
	return r.outcome == ddb.Rejected && ok && !slices.Contains(authErrors, apiErr.ErrorCode())
}

func (s *store) checkTable(t *types.TableDescription) error {
	kinds := map[string]types.ScalarAttributeType{}
	for _, a := range t.AttributeDefinitions {
		kinds[aws.ToString(a.AttributeName)] = a.AttributeType
	}

	var found []string
	for _, k := range t.KeySchema {
		name := aws.ToString(k.AttributeName)
		found = append(found, fmt.Sprintf("%s %s (%s)", k.KeyType, name, kinds[name]))
	}
	if got, want := strings.Join(found, ", "), fmt.Sprintf("HASH %s (S)", s.names.key); got != want {
		return s.invalidTable(
			fmt.Sprintf("key schema %s, got %s; "+
				"set the Key option, or give the guard its own table and write this one with Transact", want, got),
		)
	}

	global := len(t.Replicas) > 0 || t.GlobalTableVersion != nil
	if global && t.MultiRegionConsistency != types.MultiRegionConsistencyStrong {
		return s.invalidTable(
			"a table without replicas or with strong consistency, because conditions are checked in one region only",
		)
	}
	return nil
}

func (s *store) checkTimeToLive(d *types.TimeToLiveDescription) error {
	if d == nil || d.TimeToLiveStatus == types.TimeToLiveStatusDisabled {
		return nil
	}
	if a := aws.ToString(d.AttributeName); a != s.names.expires && slices.Contains(s.names.all(), a) {
		return s.invalidTable("a time to live attribute other than " + a + ", which the guard uses")
	}
	return nil
}

func (s *store) invalidTable(want string) error {
	return &guard.InvalidError{Field: "table", Value: s.table, Want: want}
}
