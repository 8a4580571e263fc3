package dynamodb

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/credentials/ssocreds"

	"github.com/coordd/coordd/arbiter/internal/remote"
	"github.com/coordd/coordd/internal/testing/remotetest"
	"github.com/coordd/coordd/internal/testing/tier"
)

// tableFor starts a table that accepts only the given access key.
func tableFor(t *testing.T, key string) *Store {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.Contains(r.Header.Get("Authorization"), "Credential="+key+"/") {
			w.WriteHeader(http.StatusBadRequest)
		}
		fmt.Fprint(w, `{"__type":"UnrecognizedClientException"}`)
	}))
	t.Cleanup(server.Close)
	s, err := Open(t.Context(), Config{Table: "t", Region: "eu-central-1", Endpoint: server.URL})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

func briefLoad(ctx context.Context, s *Store) error {
	ctx, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	_, err := s.Load(ctx, "k")
	return err
}

// awaitLoad waits for less than FetchTimeout, so that it passes only if the provider itself gives up.
func awaitLoad(t *testing.T, s *Store) {
	t.Helper()
	remotetest.Eventually(t, remote.FetchTimeout-time.Second, time.Second,
		func(ctx context.Context) error { return briefLoad(ctx, s) })
}

// The first request to each source hangs forever.
func TestEverySourceOfCredentialsRecovers(t *testing.T) {
	tier.Require(t, tier.Integration)
	defer func(d time.Duration) { identityTimeout = d }(identityTimeout)
	identityTimeout = 200 * time.Millisecond
	const (
		role = "role_arn = arn:aws:iam::123456789012:role/coordd\n"
		keys = `{"Version":1,"Code":"Success","AccessKeyId":"NEW","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}`
		sts  = `<R><%[1]sResult><Credentials><AccessKeyId>NEW</AccessKeyId><SecretAccessKey>s</SecretAccessKey>
			<SessionToken>t</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></%[1]sResult></R>`
	)
	for _, tt := range []struct{ source, variable, profile, response string }{
		{
			"STS AssumeRoleWithWebIdentity", "AWS_ENDPOINT_URL_STS", role + "web_identity_token_file = DIR/keys",
			fmt.Sprintf(sts, "AssumeRoleWithWebIdentity"),
		},
		{
			"STS AssumeRole", "AWS_ENDPOINT_URL_STS",
			role + "source_profile = default\naws_access_key_id = a\naws_secret_access_key = s",
			fmt.Sprintf(sts, "AssumeRole"),
		},
		{"container credentials", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "", keys},
		{"instance metadata", "AWS_EC2_METADATA_SERVICE_ENDPOINT", "", keys},
		{
			"AWS SSO", "AWS_ENDPOINT_URL_SSO",
			"sso_start_url = start\nsso_region = r\nsso_account_id = 1\nsso_role_name = r",
			`{"roleCredentials":{"accessKeyId":"NEW","secretAccessKey":"s","sessionToken":"t","expiration":32000000000000}}`,
		},
		{
			"credential_process", "UNUSED",
			"credential_process = mkdir DIR/once 2>/dev/null && exec sleep 60 || cat DIR/keys", "",
		},
	} {
		t.Run(tt.source, func(t *testing.T) {
			var hung atomic.Bool
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				_, _ = io.Copy(io.Discard, r.Body) // the server detects a disconnect only after reading the body
				w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "60")
				if hung.CompareAndSwap(false, true) {
					<-r.Context().Done()
				} else if strings.HasPrefix(r.URL.Path, "/latest/") && !strings.HasSuffix(r.URL.Path, "/role") {
					fmt.Fprint(w, "role")
				} else {
					fmt.Fprint(w, tt.response)
				}
			}))
			defer server.Close()
			dir := withoutAWS(t)
			t.Setenv("HOME", dir)
			t.Setenv("AWS_EC2_METADATA_DISABLED", "false")
			t.Setenv("AWS_MAX_ATTEMPTS", "1")
			t.Setenv(tt.variable, server.URL)
			session, _ := ssocreds.StandardCachedTokenFilepath("start")
			if err := os.MkdirAll(filepath.Dir(session), 0o700); err != nil {
				t.Fatal(err)
			}
			put(t, session, `{"accessToken":"t","expiresAt":"2999-01-01T00:00:00Z"}`)
			put(t, filepath.Join(dir, "keys"), keys)
			put(t, filepath.Join(dir, "config"), "[default]\n"+strings.ReplaceAll(tt.profile, "DIR", dir))
			s := tableFor(t, "NEW")
			if err := briefLoad(t.Context(), s); err == nil || !strings.Contains(err.Error(), tt.source) {
				t.Errorf("got %v, want an error that names the source", err)
			}
			awaitLoad(t, s)
		})
	}
}

func TestReplacedKeyFileIsRead(t *testing.T) {
	file := filepath.Join(withoutAWS(t), "credentials")
	put(t, file, "[default]\naws_access_key_id = OLD\naws_secret_access_key = s\n")
	s := tableFor(t, "NEW")
	if _, err := s.Load(t.Context(), "k"); err == nil ||
		!strings.Contains(err.Error(), "credentials from the AWS profile") {
		t.Errorf("got %v, want an error that names the source", err)
	}
	put(t, file, "[default]\naws_access_key_id = NEW\naws_secret_access_key = s\n")
	awaitLoad(t, s)
}

func TestErrorOmitsOutputOfCredentialProcess(t *testing.T) {
	put(t, filepath.Join(withoutAWS(t), "config"), "[default]\ncredential_process = echo "+secret)
	if _, err := tableFor(t, "NEW").Load(t.Context(), "k"); err == nil || strings.Contains(err.Error(), secret) {
		t.Errorf("got %v", err)
	}
}
