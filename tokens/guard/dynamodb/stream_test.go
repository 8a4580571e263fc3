package dynamodb

import (
	"encoding/json"
	"net/http"
	"slices"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	sdk "github.com/aws/aws-sdk-go-v2/service/dynamodb"
	"github.com/aws/aws-sdk-go-v2/service/dynamodb/types"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard/items"
)

// stream reads the order of writes from a table's DynamoDB stream.
type stream struct {
	local *local
	arn   string
}

// newStream enables the table's stream.
func (l *local) newStream() *stream {
	l.t.Helper()
	out, err := l.client.UpdateTable(l.t.Context(), &sdk.UpdateTableInput{
		TableName: &l.table,
		StreamSpecification: &types.StreamSpecification{
			StreamEnabled: aws.Bool(true), StreamViewType: types.StreamViewTypeNewImage,
		},
	})
	if err != nil {
		l.t.Fatal(err)
	}
	return &stream{l, aws.ToString(out.TableDescription.LatestStreamArn)}
}

// tokensOf returns the tokens of all writes to keys, in order.
func (s *stream) tokensOf(t testing.TB, keys ...string) (all []tokens.Token) {
	t.Helper()
	var described struct {
		StreamDescription struct{ Shards []struct{ ShardID string } }
	}
	s.call(t, "DescribeStream", object{"StreamArn": s.arn}, &described)
	for _, shard := range described.StreamDescription.Shards {
		var at struct{ ShardIterator string }
		s.call(t, "GetShardIterator", object{
			"StreamArn": s.arn, "ShardId": shard.ShardID, "ShardIteratorType": "TRIM_HORIZON",
		}, &at)
		for next := at.ShardIterator; next != ""; {
			var page struct {
				Records []struct {
					DynamoDB struct {
						Keys, NewImage map[string]struct{ N, S string }
					}
				}
				NextShardIterator string
			}
			s.call(t, "GetRecords", object{"ShardIterator": next}, &page)
			if len(page.Records) == 0 {
				break
			}
			for _, r := range page.Records {
				if token, err := tokens.Parse(r.DynamoDB.NewImage[items.DefaultField].N); err == nil &&
					slices.Contains(keys, r.DynamoDB.Keys["id"].S) {
					all = append(all, token)
				}
			}
			next = page.NextShardIterator
		}
	}
	return all
}

// call sends a raw request, which avoids a dependency on the Streams SDK.
func (s *stream) call(t testing.TB, operation string, request object, resp any) {
	t.Helper()
	body, err := json.Marshal(request)
	if err != nil {
		t.Fatal(err)
	}
	status, content := s.local.post(t, "DynamoDBStreams_20120810."+operation, string(body))
	if status != http.StatusOK {
		t.Fatalf("%s: %d %s", operation, status, content)
	}
	if err := json.Unmarshal(content, resp); err != nil {
		t.Fatal(err)
	}
}
