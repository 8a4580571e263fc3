package dynamodb

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/remotetest"
)

const secret = "topsecret"

func staticCredentials(o *config.LoadOptions) error {
	o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		return aws.Credentials{AccessKeyID: "dummy", SecretAccessKey: secret}, nil
	})
	return nil
}

// openLocal opens a table in DynamoDB Local without creating it. Requests pass through faults if it
// is not nil.
func openLocal(t *testing.T, faults *network, table string) *Store {
	t.Helper()
	c := Config{Table: table, Endpoint: dynamolocal.Endpoint(t), Region: "eu-central-1", Timeout: 20 * time.Second}
	var rt http.RoundTripper
	if faults != nil {
		transport := &http.Transport{}
		t.Cleanup(transport.CloseIdleConnections)
		faults.next = transport
		rt = faults
	}
	s, err := open(t.Context(), c, rt, staticCredentials)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// createLocal creates and opens a unique table in DynamoDB Local.
func createLocal(t *testing.T, faults *network) *Store {
	t.Helper()
	s := openLocal(t, faults, "registers-"+rand.Text())
	if err := s.Create(t.Context()); err != nil {
		t.Fatal(err)
	}
	return s
}

func TestNetworkFaults(t *testing.T) {
	remotetest.Run(t, strings.TrimPrefix(dynamolocal.Endpoint(t), "http://"),
		func(t *testing.T, via, name string) remotetest.Store {
			s, err := open(t.Context(), Config{
				Table: name, Endpoint: "http://" + via, Region: "r", Timeout: 20 * time.Second,
			}, nil, staticCredentials)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(s.Close)
			return s
		})
}

// openFake opens a store whose requests are all handled by n.
func openFake(t *testing.T, n *network, c Config) *Store {
	t.Helper()
	c.Table, c.Region = "registers", "eu-central-1"
	s, err := open(t.Context(), c, n, staticCredentials)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// call is one intercepted request.
type call struct {
	*http.Request
	n  int // sequence number among the requests for op, from 1
	op string
}

// network is an http.RoundTripper that lets a test intercept requests.
type network struct {
	next http.RoundTripper // the real transport, if any

	mu     sync.Mutex // guards the fields below
	do     func(call) (*http.Response, error)
	counts map[string]int
}

// handle sets the request handler and resets the counts. A nil handler forwards requests.
func (n *network) handle(do func(call) (*http.Response, error)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.do, n.counts = do, map[string]int{}
}

// count returns the number of requests for op since the last call to handle.
func (n *network) count(op string) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.counts[op]
}

func (n *network) RoundTrip(r *http.Request) (*http.Response, error) {
	_, op, _ := strings.Cut(r.Header.Get("X-Amz-Target"), ".")
	n.mu.Lock()
	if n.counts == nil {
		n.counts = map[string]int{}
	}
	n.counts[op]++
	do, l := n.do, call{r, n.counts[op], op}
	n.mu.Unlock()
	if do == nil {
		return n.next.RoundTrip(r)
	}
	return do(l)
}

// connected fires the GotConn trace hook, as http.Transport would.
func (l call) connected() {
	if trace := httptrace.ContextClientTrace(l.Context()); trace != nil && trace.GotConn != nil {
		trace.GotConn(httptrace.GotConnInfo{})
	}
}

// reset returns the error of a reset connection.
func reset() error {
	return &net.OpError{Op: "read", Net: "tcp", Err: os.NewSyscallError("read", syscall.ECONNRESET)}
}

// drop loses the request before the store sees it.
func (l call) drop() (*http.Response, error) {
	l.connected()
	return nil, reset()
}

// dropResponse forwards the request and loses the response.
func (n *network) dropResponse(l call) (*http.Response, error) {
	resp, err := n.next.RoundTrip(l.Request)
	if err != nil {
		return nil, err
	}
	_, _ = io.Copy(io.Discard, resp.Body)
	resp.Body.Close()
	return nil, reset()
}

func (l call) respond(status int, body string) (*http.Response, error) {
	l.connected()
	return &http.Response{
		StatusCode: status, Status: fmt.Sprint(status), Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1,
		Header:  http.Header{"Content-Type": {"application/x-amz-json-1.0"}},
		Body:    io.NopCloser(bytes.NewReader([]byte(body))),
		Request: l.Request,
	}, nil
}

// exception responds with a named DynamoDB error.
func (l call) exception(status int, name string) (*http.Response, error) {
	return l.respond(status, fmt.Sprintf(`{"__type":"com.amazonaws.dynamodb.v20120810#%s","message":"injected"}`, name))
}

// hang never responds.
func (l call) hang() (*http.Response, error) {
	l.connected()
	<-l.Context().Done()
	return nil, l.Context().Err()
}

func write(data string) arbiter.Write {
	return arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(data), By: "a test"}
}
