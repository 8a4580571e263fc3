package main

import (
	"context"
	"errors"
	"io"
	"os"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	blobguard "github.com/coordd/coordd/tokens/guard/blob"
)

// Azure's standard environment variables. Without a key, the default Azure credential is used.
const (
	blobAccount = "AZURE_STORAGE_ACCOUNT"
	blobKey     = "AZURE_STORAGE_KEY"
)

// blobLedger is an objectLedger in Azure Blob Storage.
type blobLedger struct {
	objectLedger
	client *container.Client
	name   string
}

func openBlob(_ context.Context, o *options) (ledger, error) {
	if o.at == "" {
		return nil, errors.New("--at is required: pass the URL of the account's Blob service")
	}
	client, err := blobClient(strings.TrimSuffix(o.at, "/") + "/" + o.table)
	if err != nil {
		return nil, err
	}
	l := &blobLedger{client: client, name: o.table}
	l.objectLedger = objectLedger{blobguard.New(client, o.lease), publication(o.night), l.readBlob}
	return l, nil
}

func blobClient(url string) (*container.Client, error) {
	if key := os.Getenv(blobKey); key != "" {
		credential, err := container.NewSharedKeyCredential(os.Getenv(blobAccount), key)
		if err != nil {
			return nil, err
		}
		return container.NewClientWithSharedKeyCredential(url, credential, nil)
	}
	credential, err := azidentity.NewDefaultAzureCredential(nil)
	if err != nil {
		return nil, err
	}
	return container.NewClient(url, credential, nil)
}

func (l *blobLedger) prepare(ctx context.Context) error {
	_, err := l.client.Create(ctx, nil)
	if bloberror.HasCode(err, bloberror.ContainerAlreadyExists) {
		return nil
	}
	return err
}

func (l *blobLedger) readBlob(ctx context.Context, name string) ([]byte, error) {
	r, err := l.client.NewBlobClient(name).DownloadStream(ctx, nil)
	if err != nil {
		return nil, err
	}
	body := r.NewRetryReader(ctx, nil)
	defer body.Close()
	return io.ReadAll(body)
}

func (l *blobLedger) String() string {
	return "Azure blob " + l.key + " in container " + l.name
}
