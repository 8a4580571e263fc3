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

func TestMutants(t *testing.T) { guardtest.RunMutants(t, suiteStores(t)[0]) }

// suiteStores are a store that keeps all versions, where manifests alone go over the wires, and
// one that does not, where all that is written does.
func suiteStores(t *testing.T) []guardtest.Store {
	versions, backend := serveVersions(t)
	manifests := suiteStore("s3", versions, writesManifest, &versioned{newRaw(t, versions), backend})
	endpoint := serve(t)
	dataToo := suiteStore("s3-data-too", endpoint, puts, newRaw(t, endpoint))
	dataToo.Skips = map[string]string{}
	for _, name := range []string{"unknown write, then a newer claim", "saved without an answer, then a newer write"} {
		dataToo.Skips[name+", repeats on"] = "the request without an answer is one of data, which the SDK repeats, and which alone has no effect"
	}
	for _, name := range []string{"64 writers of nothing", "64 writers of a document", "64 updates"} {
		dataToo.Skips[name] = "it loses no requests, and is run where manifests go over the wires"
	}
	return []guardtest.Store{manifests, dataToo}
}

func suiteStore(name, endpoint string, writes func(*http.Request) bool, raw guardtest.Raw) guardtest.Store {
	return guardtest.Store{
		Name: name, Raw: raw,
		Mutants: []guardtest.Mutant{guardtest.NoCondition, guardtest.ReadThenWrite, guardtest.NoClaim, guardtest.NoWriteID},
		Open:    func(t testing.TB, o guardtest.Options) guard.Documents { return open(t, endpoint, writes, o) },
	}
}

func newRaw(t *testing.T, endpoint string) *raw {
	return &raw{New(newClient(endpoint, newTransport(t), false), bucket, "raw").store}
}

// writesManifest reports whether a request writes what a guard puts under a condition of its
// ETag, and no data.
func writesManifest(r *http.Request) bool {
	return r.Method == http.MethodPut && !strings.Contains(r.URL.Path, ".data/")
}

// open returns a guard over a client of its own.
func open(t testing.TB, endpoint string, writes func(*http.Request) bool, o guardtest.Options) *Guard {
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
		endpoint = nobody
	}
	var rt http.RoundTripper = newTransport(t)
	if o.Injector != nil {
		rt = o.Injector.Transport(rt, writes)
	}
	if o.Mutant != guardtest.NoMutant {
		rt = &mutant{base: rt, kind: o.Mutant, fields: fieldsBeside(items.DefaultField)}
	}
	return New(newClient(endpoint, rt, o.Retries), bucket, o.Scope, options...)
}

// nobody is an address at which nobody listens: the kernel gives its port to no test.
const nobody = "http://127.0.0.1:1"

// raw is the bucket past any guard.
type raw struct{ store *store }

func (r *raw) put(t testing.TB, object string, content []byte) {
	t.Helper()
	if _, err := r.store.client.PutObject(t.Context(), &s3.PutObjectInput{Bucket: aws.String(bucket), Key: &object, Body: bytes.NewReader(content)}); err != nil {
		t.Fatal(err)
	}
}

func (r *raw) putManifest(t testing.TB, key string, m manifest) {
	t.Helper()
	text, err := json.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	r.put(t, objects.Name(key), text)
}

func (r *raw) manifest(t testing.TB, key string) manifest {
	t.Helper()
	text, _, err := r.store.get(t.Context(), objects.Name(key))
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
		r.put(t, objects.Name(key), content) // as most programs do
		return
	}
	object := objects.DataPrefix(key) + "planted"
	r.put(t, object, content)
	m := manifest{}
	m.set(r.store.fields.token, token)
	m.set(r.store.fields.data, describe(object, content))
	r.putManifest(t, key, m)
}

// Inspect implements guardtest.Raw.
func (r *raw) Inspect(t testing.TB, _, key string) (tokens.Token, []byte) {
	t.Helper()
	m := r.manifest(t, key)
	stamp, _ := r.store.fields.stamp(key, m)
	anyField := *r.store
	anyField.fields.token = "unused"
	now, err := anyField.Load(t.Context(), key)
	if err != nil {
		t.Error(err)
	}
	if stamp.WriteID != now.WriteID { // replaced between the two
		return r.Inspect(t, "", key)
	}
	return stamp.Token, now.Data
}

// SetFence implements guardtest.Raw.
func (r *raw) SetFence(t testing.TB, _, key string, token tokens.Token) {
	t.Helper()
	if token == 0 {
		if _, err := r.store.client.DeleteObject(t.Context(), &s3.DeleteObjectInput{Bucket: aws.String(bucket), Key: aws.String(objects.Name(key))}); err != nil {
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

// History implements guardtest.History, by the versions of the manifest. This store lists the
// oldest first.
func (v *versioned) History(t testing.TB, _, key string) (all []tokens.Token) {
	t.Helper()
	object := objects.Name(key)
	list, err := v.backend.ListBucketVersions(bucket, &gofakes3.Prefix{HasPrefix: true, Prefix: object}, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, item := range list.Versions {
		if version, ok := item.(*gofakes3.Version); ok && version.Key == object {
			all = append(all, v.token(t, object, version.VersionID))
		}
	}
	return all
}

func (v *versioned) token(t testing.TB, object string, version gofakes3.VersionID) tokens.Token {
	t.Helper()
	there, err := v.backend.GetObjectVersion(bucket, object, version, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer there.Contents.Close()
	text, err := io.ReadAll(there.Contents)
	if err != nil {
		t.Fatal(err)
	}
	m, _ := v.store.fields.parse(text)
	stamp, err := v.store.fields.stamp("", m)
	if err != nil {
		t.Fatal(err)
	}
	return stamp.Token
}
