package s3guard

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	"github.com/coordd/coordd/tokens/guard/internal/objects"
	"github.com/coordd/coordd/tokens/guard/items"
)

func TestConformance(t *testing.T) {
	for _, s := range suiteStores(t) {
		t.Run(s.Name, func(t *testing.T) { guardtest.Run(t, s) })
	}
}

func TestMutantsAreDetected(t *testing.T) { guardtest.RunMutants(t, suiteStores(t)[0]) }

// suiteStores returns a versioned store with faults on manifest writes only, and an unversioned one
// with faults on all writes.
func suiteStores(t *testing.T) []guardtest.Store {
	versions, backend := serveVersions(t)
	manifests := suiteStore("s3", versions, writesManifest, &versioned{newRaw(t, versions), backend})
	endpoint := serve(t)
	allWrites := suiteStore("s3-all-writes", endpoint, puts, newRaw(t, endpoint))
	allWrites.Skips = map[string]string{}
	for _, name := range []string{"unacknowledged write, then a newer claim", "lost response, then a newer write"} {
		allWrites.Skips[name+
			", retries on"] = "the fault hits the data upload, which the SDK retries and which has no effect by itself"
	}
	for _, name := range []string{"64 writers of a new document", "64 writers of an existing document", "64 updates"} {
		allWrites.Skips[name] = "no requests are lost, so the s3 configuration covers it"
	}
	return []guardtest.Store{manifests, allWrites}
}

func suiteStore(
	name, endpoint string, writes func(*http.Request) bool, raw guardtest.Raw, overrides ...func(*s3.Options),
) guardtest.Store {
	return guardtest.Store{
		Name: name, Raw: raw,
		UpdateConcurrency: tier.Size(8, 64),
		Mutants: []guardtest.Mutant{
			guardtest.NoCondition, guardtest.ReadThenWrite, guardtest.NoClaim, guardtest.NoWriteID,
		},
		Open: func(t testing.TB, o guardtest.Options) guard.Documents {
			return open(t, endpoint, writes, o, overrides...)
		},
	}
}

func newRaw(t *testing.T, endpoint string) *raw {
	return &raw{New(newClient(endpoint, newTransport(t), false), bucket, "raw").store}
}

func writesManifest(r *http.Request) bool {
	return r.Method == http.MethodPut && !strings.Contains(r.URL.Path, ".data/")
}

// open returns a guard with its own client.
func open(
	t testing.TB, endpoint string, writes func(*http.Request) bool, o guardtest.Options, overrides ...func(*s3.Options),
) *Guard {
	t.Helper()
	var options []Option
	if o.Field != "" {
		options = append(options, Field(o.Field))
	}
	if o.WriteOnce {
		options = append(options, WriteOnce())
	}
	if o.RejectUnfenced {
		options = append(options, RejectUnfenced())
	}
	if o.Down {
		endpoint, overrides = unreachable, nil
	}
	var rt http.RoundTripper = newTransport(t)
	if o.Injector != nil {
		rt = o.Injector.Transport(rt, writes)
	}
	if o.Mutant != guardtest.NoMutant {
		rt = &mutant{base: rt, kind: o.Mutant, fields: newFields(items.DefaultField)}
	}
	return New(newClient(endpoint, rt, o.Retries, overrides...), bucket, o.Scope, options...)
}

// unreachable is an address with no listener.
const unreachable = "http://127.0.0.1:1"

// raw accesses the bucket without a guard.
type raw struct{ store *store }

func (r *raw) put(t testing.TB, object string, content []byte) {
	t.Helper()
	if _, err := r.store.client.PutObject(t.Context(),
		&s3.PutObjectInput{Bucket: aws.String(bucket), Key: &object, Body: bytes.NewReader(content)}); err != nil {
		t.Fatal(err)
	}
}

func (r *raw) putManifest(t testing.TB, key string, m manifest) {
	t.Helper()
	text, err := json.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	r.put(t, key, text)
}

func (r *raw) manifest(t testing.TB, key string) manifest {
	t.Helper()
	text, _, err := r.store.get(t.Context(), key)
	if err != nil {
		t.Error(err)
	}
	m, _ := r.store.fields.parse(text)
	return m
}

// Seed implements guardtest.Raw.
func (r *raw) Seed(t testing.TB, key string, content []byte, token any) {
	t.Helper()
	if token == nil {
		r.put(t, key, content) // a plain object
		return
	}
	object := objects.DataPrefix(key) + "injected"
	r.put(t, object, content)
	m := manifest{}
	m.set(r.store.fields.token, token)
	m.set(r.store.fields.data, newDataRef(object, content))
	r.putManifest(t, key, m)
}

// Inspect implements guardtest.Raw.
func (r *raw) Inspect(t testing.TB, _, key string) (tokens.Token, []byte) {
	t.Helper()
	m := r.manifest(t, key)
	meta, _ := r.store.fields.meta(key, m)
	anyField := *r.store
	anyField.fields.token = "unused"
	current, err := anyField.Load(t.Context(), key)
	if err != nil {
		t.Error(err)
	}
	if meta.WriteID != current.WriteID { // replaced between the two reads
		return r.Inspect(t, "", key)
	}
	return meta.Token, current.Data
}

// SetFence implements guardtest.Raw.
func (r *raw) SetFence(t testing.TB, _, key string, token tokens.Token) {
	t.Helper()
	if token == 0 {
		if _, err := r.store.client.DeleteObject(t.Context(),
			&s3.DeleteObjectInput{Bucket: aws.String(bucket), Key: aws.String(key)}); err != nil {
			t.Fatal(err)
		}
		return
	}
	m := r.manifest(t, key)
	m.set(r.store.fields.token, uint64(token))
	r.putManifest(t, key, m)
}

// versioned is a bucket that keeps all versions of its objects.
type versioned struct {
	*raw
	backend *s3mem.Backend
}

// History implements guardtest.History. The fake lists versions oldest first.
func (v *versioned) History(t testing.TB, _, key string) (all []tokens.Token) {
	t.Helper()
	list, err := v.backend.ListBucketVersions(bucket, &gofakes3.Prefix{HasPrefix: true, Prefix: key}, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, item := range list.Versions {
		if version, ok := item.(*gofakes3.Version); ok && version.Key == key {
			all = append(all, v.token(t, key, version.VersionID))
		}
	}
	return all
}

func (v *versioned) token(t testing.TB, object string, version gofakes3.VersionID) tokens.Token {
	t.Helper()
	resp, err := v.backend.GetObjectVersion(bucket, object, version, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Contents.Close()
	text, err := io.ReadAll(resp.Contents)
	if err != nil {
		t.Fatal(err)
	}
	m, _ := v.store.fields.parse(text)
	meta, err := v.store.fields.meta("", m)
	if err != nil {
		t.Fatal(err)
	}
	return meta.Token
}
