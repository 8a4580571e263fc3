package deploytest

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/ports"
)

// apiServer is a kube-apiserver with the namespace coordd. It is also an OIDC issuer.
type apiServer struct {
	url, ca string // ca is the file with its TLS certificate
	dir     string
	key     *rsa.PrivateKey // signs service account tokens
}

func startAPIServer(t *testing.T) *apiServer {
	t.Helper()
	require(t, "etcd", "kube-apiserver", "kubectl")
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	dir, etcd, port := t.TempDir(), "http://"+ports.Address(t), ports.Range(t, 1)
	s := &apiServer{url: "https://" + ports.Loopback(port), ca: dir + "/apiserver.crt", dir: dir, key: key}
	keyFile := writeReadable(t, dir,
		"sa.key", pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}))
	start(t, nil, "etcd", "--data-dir", dir+"/etcd", "--listen-client-urls", etcd, "--advertise-client-urls", etcd,
		"--listen-peer-urls", "http://"+ports.Address(t))
	server := start(t, nil, "kube-apiserver", "--etcd-servers", etcd, "--cert-dir", dir,
		"--secure-port", fmt.Sprint(port),
		"--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1", "--endpoint-reconciler-type", "none",
		"--service-account-issuer", s.url, "--service-account-key-file", keyFile,
		"--service-account-signing-key-file", keyFile,
		"--token-auth-file", writeReadable(t, dir, "tokens", []byte("admin,admin,1,system:masters\n")),
		"--authorization-mode", "RBAC")
	// A graceful stop would wait for etcd, which stops at the same time.
	t.Cleanup(func() { server.Process.Kill() })
	eventually(t, succeeds(t, s.kubectl("get", "--raw", "/readyz")...))
	run(t, nil, s.kubectl("create", "namespace", "coordd")...)
	// EKS and AKS serve discovery without credentials too.
	run(t, nil,
		s.kubectl("create", "clusterrolebinding", "discovery", "--clusterrole",
			"system:service-account-issuer-discovery", "--group", "system:unauthenticated")...)
	return s
}

func (s *apiServer) kubectl(args ...string) []string {
	return append([]string{
		"kubectl", "--kubeconfig", os.DevNull, "--cache-dir", s.dir + "/cache", "--server", s.url,
		"--insecure-skip-tls-verify", "--token", "admin", "--namespace", "coordd", "--warnings-as-errors",
	}, args...)
}

// token requests a service account's token, as the kubelet does for a projected volume.
func (s *apiServer) token(t *testing.T, account, audience string) string {
	t.Helper()
	return strings.TrimSpace(run(t, nil, s.kubectl("create", "token", account, "--audience", audience)...))
}

// withClaim returns token with one claim replaced, signed with the server's key.
func (s *apiServer) withClaim(t *testing.T, token, name string, value any) string {
	t.Helper()
	parts := strings.Split(token, ".")
	payload, err := base64.RawURLEncoding.DecodeString(parts[1])
	if err != nil {
		t.Fatal(err)
	}
	var claims map[string]any
	recode(t, json.RawMessage(payload), &claims)
	claims[name] = value
	signed := parts[0] + "." + base64.RawURLEncoding.EncodeToString(recode(t, claims, new(any)))
	hash := sha256.Sum256([]byte(signed))
	signature, err := rsa.SignPKCS1v15(nil, s.key, crypto.SHA256, hash[:])
	if err != nil {
		t.Fatal(err)
	}
	return signed + "." + base64.RawURLEncoding.EncodeToString(signature)
}

// testTokens presents the server's tokens to a member, over gRPC and HTTPS. The service account
// coordd-job must exist.
func testTokens(t *testing.T, api *apiServer) {
	require(t, "curl")
	dir, port := t.TempDir(), ports.Range(t, 2)
	run(t, nil, coordd, "cert", "ca", "--dir", dir)
	run(t, nil, coordd, "cert", "member", "n1", "--host", "127.0.0.1", "--dir", dir)
	policy := fmt.Sprintf(`
issuers: [{name: k8s, url: %q, ca: %q}]
rules: [{subjects: ["k8s:system:serviceaccount:coordd:coordd-job"], names: ["*"], verbs: [acquire]}]`, api.url, api.ca)
	start(t, nil, coordd, "serve", "--name", "n1", "--bootstrap", "--listen", ports.Loopback(port),
		"--data-dir", dir+"/n1",
		"--cert", dir+"/n1.pem", "--key", dir+"/n1.key", "--ca", dir+"/ca.pem", "--policy", writeReadable(t, dir,
			"policy.yaml", []byte(policy)))
	withToken := func(token string, args ...string) []string {
		return slices.Concat([]string{
			coordd, args[0], "--addr", ports.Loopback(port), "--ca", dir + "/ca.pem", "--auth-token-file",
			writeTemp(t, "token", token),
		}, args[1:])
	}
	issued := api.token(t, "coordd-job", "coordd")
	eventually(t, succeeds(t, withToken(issued, "run", "ready", "--", "true")...))

	parts := strings.Split(issued, ".")
	for i, c := range []struct{ name, token, reason string }{
		{"issued", issued, ""},
		// This shows that the tokens from withClaim below fail only because of their claim.
		{"signed by the test", api.withClaim(t, issued, "jti", "other"), ""},
		// The server issues no token that lasts less than 10 minutes.
		{"expired", api.withClaim(t, issued, "exp", time.Now().Add(-time.Second).Unix()), "expired at"},
		{
			"algorithm none", base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + parts[1] + ".",
			"not a JWT signed",
		},
		{"signature removed", parts[0] + "." + parts[1] + ".", "signature does not match"},
		{"wrong audience", api.token(t, "coordd-job", "sts.amazonaws.com"), "audience is"},
		{"wrong issuer", api.withClaim(t, issued, "iss", "https://other.test"), "is not in the policy"},
	} {
		wantCode, wantStatus := 0, "200"
		if c.reason != "" {
			wantCode, wantStatus = 77, "401"
		}
		cli := command(t.Context(), nil, withToken(c.token, "run", fmt.Sprint("grpc-", i), "--", "true")...)
		if out, err := cli.CombinedOutput(); cli.ProcessState.ExitCode() != wantCode ||
			!strings.Contains(string(out), c.reason) {
			t.Errorf("%s, gRPC: got %v, %s; want exit code %d and %q", c.name, err, out, wantCode, c.reason)
		}
		out := run(t, nil, "curl", "-sS", "--noproxy", "*", "--cacert", dir+"/ca.pem", "-w", "%{http_code}",
			"-H", "Authorization: Bearer "+c.token, "-H", "Content-Type: application/json",
			"-d", fmt.Sprintf(`{"name": "https-%d", "ttl_ms": 20000}`,
				i), "https://"+ports.Loopback(port+1)+"/v1/acquire")
		if !strings.HasSuffix(out, wantStatus) || !strings.Contains(out, c.reason) {
			t.Errorf("%s, HTTPS: got %s; want status %s and %q", c.name, out, wantStatus, c.reason)
		}
	}
}
