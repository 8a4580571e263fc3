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

	"github.com/coordd/coordd/tokens/guard"
)

// Check looks whether the table is fit for a guard (DescribeTable, DescribeTimeToLive): it
// is there, its key is Key alone, a string; it is no global table in which several regions
// write and the last writer wins; and its time to live does not go by an attribute of the
// guard's. What is found unfit is a *guard.InvalidError. That it may not look is no error.
//
// A guard looks by itself before its first write, and again until it has seen the table.
// What neither can see: a copy that was restored from a backup, a stream or a program that
// writes into the table past the guard.
func (g *Guard) Check(ctx context.Context) error {
	if g.Err != nil {
		return g.Err
	}
	return g.store.check(ctx)
}

// look checks the table until it was found fit. What cannot be seen now keeps nobody from
// writing, but that the store is out of reach.
func (s *store) look(ctx context.Context) error {
	if s.looked.Load() {
		return nil
	}
	err := s.check(ctx)
	switch {
	case err == nil:
		s.looked.Store(true)
	case errors.Is(err, guard.ErrInvalid) || errors.Is(err, guard.ErrNotSent):
		return err
	}
	return nil
}

func (s *store) check(ctx context.Context) error {
	out, a := call(ctx, s.client.DescribeTable, &sdk.DescribeTableInput{TableName: &s.table})
	if _, absent := errors.AsType[*types.ResourceNotFoundException](a.err); absent {
		return s.unfit("one that exists in this account and region")
	}
	switch {
	case a.hidden():
		return nil // not to be seen by these credentials
	case a.err != nil:
		return a.told()
	}
	if err := s.checkTable(out.Table); err != nil {
		return err
	}
	ttl, a := call(ctx, s.client.DescribeTimeToLive, &sdk.DescribeTimeToLiveInput{TableName: &s.table})
	switch {
	case a.hidden():
		return nil
	case a.err != nil:
		return a.told()
	}
	return s.checkTimeToLive(ttl.TimeToLiveDescription)
}

// unidentified are refusals of the credentials, which say nothing of what valid ones may see.
var unidentified = []string{"ExpiredTokenException", "UnrecognizedClientException", "InvalidSignatureException"}

// hidden reports whether a look was refused for good.
func (a answer) hidden() bool {
	named, ok := errors.AsType[smithy.APIError](a.err)
	return a.fate == refused && ok && !slices.Contains(unidentified, named.ErrorCode())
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
		return s.unfit(fmt.Sprintf("one of key %s, and this has %s: see the option Key, or put fence and documents into a table of their own and reach this one with Transact", want, got))
	}
	global := len(t.Replicas) > 0 || t.GlobalTableVersion != nil
	if global && t.MultiRegionConsistency != types.MultiRegionConsistencyStrong {
		return s.unfit("one without replicas, or with strong consistency: in this global table the last writer wins, and conditions hold in one region only")
	}
	return nil
}

func (s *store) checkTimeToLive(d *types.TimeToLiveDescription) error {
	if d == nil || d.TimeToLiveStatus == types.TimeToLiveStatusDisabled {
		return nil
	}
	if a := aws.ToString(d.AttributeName); a != s.names.expires && slices.Contains(s.names.all(), a) {
		return s.unfit("one whose time to live does not go by " + a + ", an attribute of this guard's")
	}
	return nil
}

func (s *store) unfit(want string) error {
	return &guard.InvalidError{Field: "table", Value: s.table, Want: want}
}
