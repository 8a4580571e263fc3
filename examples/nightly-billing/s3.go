package main

import (
	"context"
	"errors"
	"io"

	"github.com/aws/aws-sdk-go-v2/config"
	sdk "github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	s3guard "github.com/coordd/coordd/tokens/guard/s3"
)

// s3Ledger is an objectLedger in an S3 bucket.
type s3Ledger struct {
	objectLedger
	client *sdk.Client
	bucket string
}

// openS3 uses the AWS SDK's default region and credentials.
func openS3(ctx context.Context, o *options) (ledger, error) {
	c, err := config.LoadDefaultConfig(ctx)
	if err != nil {
		return nil, err
	}
	client := sdk.NewFromConfig(c, func(s *sdk.Options) {
		if o.at != "" {
			s.BaseEndpoint, s.UsePathStyle = &o.at, true
		}
	})
	l := &s3Ledger{client: client, bucket: o.table}
	l.objectLedger = objectLedger{s3guard.New(client, o.table, o.lease), publication(o.night), l.readObject}
	return l, nil
}

func (l *s3Ledger) prepare(ctx context.Context) error {
	_, err := l.client.HeadBucket(ctx, &sdk.HeadBucketInput{Bucket: &l.bucket})
	if _, absent := errors.AsType[*types.NotFound](err); !absent {
		return err
	}
	in := &sdk.CreateBucketInput{Bucket: &l.bucket}
	if region := l.client.Options().Region; region != "us-east-1" { // S3 rejects this region as a constraint
		in.CreateBucketConfiguration = &types.CreateBucketConfiguration{LocationConstraint: types.BucketLocationConstraint(region)}
	}
	_, err = l.client.CreateBucket(ctx, in)
	return err
}

func (l *s3Ledger) readObject(ctx context.Context, object string) ([]byte, error) {
	r, err := l.client.GetObject(ctx, &sdk.GetObjectInput{Bucket: &l.bucket, Key: &object})
	if err != nil {
		return nil, err
	}
	defer r.Body.Close()
	return io.ReadAll(r.Body)
}

func (l *s3Ledger) String() string {
	return "S3 manifest " + l.key + " in bucket " + l.bucket
}
