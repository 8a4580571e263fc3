package blob

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/azidentity"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/errs"
)

const (
	keyVariable  = "AZURE_STORAGE_KEY"
	storageScope = "https://storage.azure.com/.default"
)

var (
	accountName   = regexp.MustCompile(`^[a-z0-9]{3,24}$`)
	containerName = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{1,61}[a-z0-9]$`)
)

// Config locates the container. The store uses the first credentials that are configured: KeyFile,
// AZURE_STORAGE_KEY, workload identity, then the SDK's default chain, which includes a managed
// identity and the Azure CLI.
type Config struct {
	Account, Container string
	Endpoint           string        // the account's URL; default: https://ACCOUNT.blob.core.windows.net
	KeyFile            string        // holds the account's shared key; it may be replaced at any time
	Timeout            time.Duration // limit per call, including retries; default: 5s
	Log                *slog.Logger  // default: discard
}

// Open validates c and returns a store. It sends no request.
func Open(c Config) (*Store, error) {
	// The application may have wrapped http.DefaultTransport, or turned off its certificate checks.
	return open(c, &http.Transport{Proxy: http.ProxyFromEnvironment, IdleConnTimeout: 90 * time.Second})
}

func open(c Config, base *http.Transport) (*Store, error) {
	switch {
	case !accountName.MatchString(c.Account):
		return nil, errors.New("invalid storage account: want 3 to 24 lowercase letters and digits")
	case !containerName.MatchString(c.Container):
		return nil, errors.New("invalid container: want 3 to 63 lowercase letters, digits and hyphens")
	}

	name, address := "Azure Blob container "+c.Container+" in "+c.Account, "https://"+c.Account+".blob.core.windows.net"
	if c.Endpoint != "" {
		u, err := remote.ParseEndpoint(c.Endpoint)
		switch {
		case err != nil:
			return nil, fmt.Errorf("invalid endpoint: %w", err)
		case strings.Contains(c.Endpoint, c.Account+"-secondary"):
			return nil, errs.Errorf(nil, "invalid endpoint: a secondary region returns stale data; use the primary")
		case strings.Trim(u.Path, "/") == "" && !strings.HasPrefix(u.Host, c.Account+"."):
			u.Path = c.Account // an emulator expects the account in the path
		}
		name, address = name+" at "+u.Host, strings.TrimSuffix(u.String(), "/")
	}

	network := remote.Client(remote.NewPool(base))
	options := &container.ClientOptions{ClientOptions: azcore.ClientOptions{
		Transport: network, Retry: policy.RetryOptions{MaxRetries: -1},
	}}

	// By default, one 503 adds a round trip to every write for a minute.
	options.ExpectContinueBehavior.Mode = container.ExpectContinueModeOff
	return &Store{
		client: c.client(address+"/"+c.Container, options, base),
		calls: remote.NewCaller(remote.Options{
			Name: name, Provider: arbiter.Azure, Timeout: c.Timeout, Log: c.Log, DropIdle: network.CloseIdleConnections,
		}),
		etags: map[string]revision{},
	}, nil
}

// client returns a cache of clients, each with a fixed key or token. The SDK's own cache would fetch
// a token within a call, whose deadline may be too short for that.
func (c Config) client(
	address string, options *container.ClientOptions, base *http.Transport,
) *remote.Credential[*container.Client] {
	if c.KeyFile != "" || os.Getenv(keyVariable) != "" {
		source, read := keyVariable, func() (string, error) { return os.Getenv(keyVariable), nil }
		if c.KeyFile != "" {
			source, read = "key file "+c.KeyFile, func() (string, error) { return remote.ReadSecret(c.KeyFile) }
		}
		return remote.NewCredential(source, func(context.Context) (_ *container.Client, never time.Time, _ error) {
			text, err := read()
			if err != nil {
				return nil, never, err
			}
			key, err := container.NewSharedKeyCredential(c.Account, text)
			if err != nil {
				return nil, never, err
			}
			client, err := container.NewClientWithSharedKeyCredential(address, key, options)
			return client, never, err
		})
	}

	source := "a managed identity or the Azure CLI"
	workload := os.Getenv("AZURE_FEDERATED_TOKEN_FILE") != ""
	if workload {
		source = "Microsoft Entra workload identity"
	}

	network := remote.Transport(base)
	network.DisableKeepAlives = true // fetches are far apart
	return remote.NewCredential(source, func(ctx context.Context) (*container.Client, time.Time, error) {
		token, err := fetchToken(ctx, workload, azcore.ClientOptions{Transport: &http.Client{Transport: network}})
		if err != nil {
			return nil, time.Time{}, err
		}
		client, err := container.NewClient(address, fixedToken(token), options)
		return client, token.ExpiresOn, err
	})
}

// fetchToken uses a new SDK credential each time. An old one would return its cached token until
// five minutes before the expiry, and would not notice a new token file for ten minutes.
func fetchToken(ctx context.Context, workload bool, o azcore.ClientOptions) (_ azcore.AccessToken, err error) {
	var identity azcore.TokenCredential
	if workload {
		identity, err = azidentity.NewWorkloadIdentityCredential(
			&azidentity.WorkloadIdentityCredentialOptions{ClientOptions: o, DisableInstanceDiscovery: true})
	} else {
		identity, err = azidentity.NewDefaultAzureCredential(
			&azidentity.DefaultAzureCredentialOptions{ClientOptions: o},
		)
	}
	if err != nil {
		return azcore.AccessToken{}, err
	}
	return identity.GetToken(ctx, policy.TokenRequestOptions{Scopes: []string{storageScope}})
}

type fixedToken azcore.AccessToken

func (t fixedToken) GetToken(context.Context, policy.TokenRequestOptions) (azcore.AccessToken, error) {
	return azcore.AccessToken(t), nil
}
