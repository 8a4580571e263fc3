package cosmos

import (
	"encoding/json"
	"errors"
	"net/http"
	"testing"

	"github.com/Azure/azure-sdk-for-go/sdk/data/azcosmos"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/guardtest"
	"github.com/coordd/coordd/tokens/guard/items"
)

func TestConformance(t *testing.T) {
	for _, s := range suiteStores(t) {
		t.Run(s.Name, func(t *testing.T) { guardtest.Run(t, s) })
	}
}

func TestMutantsAreDetected(t *testing.T) {
	for _, s := range suiteStores(t) {
		t.Run(s.Name, func(t *testing.T) { guardtest.RunMutants(t, s) })
	}
}

func suiteStores(t *testing.T) []guardtest.Store {
	shared := []guardtest.Mutant{guardtest.NoCondition, guardtest.ReadThenWrite, guardtest.NoClaim, guardtest.NoWriteID}
	return []guardtest.Store{
		suiteStore(t, connect, "cosmos", byMonth, append(shared[:4:4], guardtest.UnlockedFence),
			Partition(onePartition)),
		suiteStore(t, connect, "cosmos-parallel", byMonth, nil, Partition(onePartition), Parallel()),
		suiteStore(t, connect, "cosmos-per-document", byID, shared, PerDocument()),
	}
}

func suiteStore(
	t *testing.T, connect connector, name, container string, mutants []guardtest.Mutant, mode ...Option,
) guardtest.Store {
	raw := &raw{
		store: New(connect(t, container, noRetries, nil), "raw", mode...).store, chain: new(guardtest.VersionChain),
	}
	return guardtest.Store{
		Name: name, SharedFence: raw.store.fence != nil, Raw: raw, Mutants: mutants,
		UpdateConcurrency: tier.Size(8, 64),
		Open: func(t testing.TB, o guardtest.Options) guard.Documents {
			return open(t, connect, container, mode, o, raw.chain)
		},
	}
}

// open returns a guard with its own client, whose writes are recorded in chain.
func open(
	t testing.TB, connect connector, container string, mode []Option, o guardtest.Options,
	chain *guardtest.VersionChain,
) *Guard {
	t.Helper()
	options := append([]Option{}, mode...)
	if o.Field != "" {
		options = append(options, Field(o.Field))
	}
	if o.WriteOnce {
		options = append(options, WriteOnce())
	}
	if o.RejectUnfenced {
		options = append(options, RejectUnfenced())
	}
	retries := int32(noRetries)
	if o.Retries {
		retries = someRetries
	}
	if o.Down {
		return New(dial(t, unreachable, container, retries, nil), o.Scope, options...)
	}
	return New(connect(t, container, retries, func(base http.RoundTripper) http.RoundTripper {
		base = &versionRecorder{base, chain, items.DefaultField}
		if o.Injector != nil {
			base = o.Injector.Transport(base, writesDocument)
		}
		if o.Mutant != guardtest.NoMutant {
			base = &mutant{base: base, kind: o.Mutant, fields: newFields(items.DefaultField)}
		}
		return base
	}), o.Scope, options...)
}

// unreachable is an address with no listener.
const unreachable = "http://127.0.0.1:1"

// writesDocument can rely on the method because the tests send no queries.
func writesDocument(r *http.Request) bool { return r.Method != http.MethodGet }

// raw accesses the container without a guard.
type raw struct {
	store *store
	chain *guardtest.VersionChain
}

// Seed implements guardtest.Raw.
func (r *raw) Seed(t testing.TB, key string, data []byte, token any) {
	t.Helper()
	doc := document{}
	doc.set(r.store.fields.data, data)
	if token != nil {
		doc.set(r.store.fields.token, token)
	}
	r.upsert(t, key, doc)
}

func (r *raw) upsert(t testing.TB, id string, doc document) {
	t.Helper()
	path, err := r.store.ensureChecked(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	text, err := r.store.marshal(doc, id, path)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := r.store.container.UpsertItem(t.Context(), r.store.partitionOf(id), text, nil); err != nil {
		t.Fatal(err)
	}
}

// Inspect implements guardtest.Raw.
func (r *raw) Inspect(t testing.TB, _, key string) (tokens.Token, []byte) {
	t.Helper()
	text, _, err := r.store.read(t.Context(), key)
	if err != nil {
		t.Error(err)
	}
	if text == nil {
		return 0, nil
	}
	current, err := r.store.decode(key, text, "")
	var bad *guard.CorruptTokenError
	if errors.As(err, &bad) {
		var doc document
		if err := json.Unmarshal(text, &doc); err != nil {
			t.Error(err)
		}
		delete(doc, r.store.fields.token)
		text, _ = json.Marshal(doc)
		current, err = r.store.decode(key, text, "")
	}
	if err != nil {
		t.Error(err)
	}
	return current.Token, current.Data
}

// SetFence implements guardtest.Raw.
func (r *raw) SetFence(t testing.TB, scope, key string, token tokens.Token) {
	t.Helper()
	id := key
	if r.store.fence != nil {
		id = fenceID(scope)
	}
	if token == 0 && r.store.fence != nil {
		if _, err := r.store.container.DeleteItem(t.Context(), r.store.partitionOf(id), id, nil); err != nil {
			t.Fatal(err)
		}
		return
	}
	var p azcosmos.PatchOperations
	if token == 0 {
		p.AppendRemove("/" + r.store.fields.token)
	} else {
		p.AppendSet("/"+r.store.fields.token, uint64(token))
	}
	if _, err := r.store.container.PatchItem(t.Context(), r.store.partitionOf(id), id, p, nil); err != nil {
		t.Fatal(err)
	}
}

// History implements guardtest.History.
func (r *raw) History(t testing.TB, _, key string) []tokens.Token {
	return r.chain.Tokens(t, key)
}
