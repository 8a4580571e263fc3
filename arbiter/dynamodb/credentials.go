package dynamodb

import (
	"context"
	"errors"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"

	"github.com/coordd/coordd/arbiter/internal/remote"
)

// identityTimeout limits one request for credentials. It leaves time for a retry within one fetch.
var identityTimeout = remote.FetchTimeout * 2 / 5

var sourceNames = map[aws.CredentialSource]string{
	aws.CredentialSourceEnvVars:              "AWS_ACCESS_KEY_ID",
	aws.CredentialSourceProfile:              "the AWS profile",
	aws.CredentialSourceSTSAssumeRole:        "STS AssumeRole",
	aws.CredentialSourceEnvVarsSTSWebIDToken: "STS AssumeRoleWithWebIdentity",
	aws.CredentialSourceProfileSTSWebIDToken: "STS AssumeRoleWithWebIdentity",
	aws.CredentialSourceSSO:                  "AWS SSO",
	aws.CredentialSourceSSOLegacy:            "AWS SSO",
	aws.CredentialSourceLogin:                "aws login",
	aws.CredentialSourceProcess:              "credential_process",
	aws.CredentialSourceHTTP:                 "the container credentials endpoint",
	aws.CredentialSourceIMDS:                 "the EC2 instance metadata service",
}

// newCredentials loads the SDK's configuration again for each fetch. The SDK's own cache reads the
// key files only once, and lets one request that hangs block all later ones.
func newCredentials(first aws.Config, options []func(*config.LoadOptions) error) *remote.Credential[aws.Credentials] {
	// The SDK ignores the context of a fetch, so each provider needs its own timeout.
	client := awshttp.NewBuildableClient().WithTimeout(identityTimeout).
		WithTransportOptions(func(t *http.Transport) { t.DisableKeepAlives = true })
	options = append(slices.Clip(options),
		config.WithHTTPClient(client),
		config.WithEndpointCredentialOptions(func(o *endpointcreds.Options) { o.HTTPClient = client }),
		config.WithProcessCredentialOptions(func(o *processcreds.Options) { o.Timeout = 2 * identityTimeout }))
	return remote.NewCredential(sourceName(first),
		func(ctx context.Context) (c aws.Credentials, expires time.Time, _ error) {
			loaded, err := config.LoadDefaultConfig(ctx, options...)
			if err == nil {
				c, err = loaded.Credentials.Retrieve(ctx)
			}
			if exit, ok := errors.AsType[*exec.ExitError](err); ok {
				err = exit
			} else if _, ok := errors.AsType[*processcreds.ProviderError](err); ok {
				err = errors.New("the process printed no valid credentials") // the SDK's error quotes the output
			}
			if c.CanExpire {
				expires = c.Expires
			}
			return c, expires, err
		})
}

func sourceName(c aws.Config) string {
	var names []string
	if chain, ok := c.Credentials.(aws.CredentialProviderSource); ok {
		for _, source := range chain.ProviderSources() {
			if name := sourceNames[source]; name != "" {
				names = append(names, name)
			}
		}
	}
	if len(names) == 0 {
		return "the AWS configuration"
	}
	return strings.Join(slices.Compact(names), " and ")
}

// rejectsCredentials reports whether other credentials might succeed.
func rejectsCredentials(err error) bool {
	codes := []string{
		"ExpiredTokenException", "UnrecognizedClientException", "InvalidSignatureException", codeAccessDenied,
	}
	return slices.ContainsFunc(codes, func(code string) bool { return hasCode(err, code) })
}
