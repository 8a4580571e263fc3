package s3guard

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// fields are the names of what is in a manifest.
type fields struct{ token, scope, write, deleted, data, files string }

func fieldsBeside(token string) fields {
	f := fields{token: token}
	f.scope, f.write = items.MetaFields(token)
	stem := strings.TrimSuffix(f.write, "_write")
	f.deleted, f.data, f.files = stem+"_deleted", stem+"_data", stem+"_files"
	return f
}

// manifest is the object of a key, its values as they were written.
type manifest map[string]json.RawMessage

// data names the object that has a document's data.
type data struct {
	Object string `json:"object"`
	Size   int    `json:"size"`   // in bytes
	SHA256 string `json:"sha256"` // in hexadecimal
}

func describe(object string, content []byte) data {
	sum := sha256.Sum256(content)
	return data{Object: object, Size: len(content), SHA256: hex.EncodeToString(sum[:])}
}

// fits reports whether content is what was written.
func (d data) fits(content []byte) bool { return describe(d.Object, content) == d }

// parse reads the object of a key. Where another program has written it, whole is true: then
// all of it is the data.
func (f fields) parse(text []byte) (m manifest, whole bool) {
	if json.Unmarshal(text, &m) != nil || m == nil {
		return manifest{}, true
	}
	return m, m[f.deleted] == nil && m[f.data] == nil && m[f.files] == nil
}

// set gives a field a value, which JSON can hold.
func (m manifest) set(field string, value any) {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // all callers give numbers, texts, and lists of them
	}
	m[field] = text
}

// sign writes who has written a manifest last.
func (f fields) sign(m manifest, s items.Meta) {
	m.set(f.token, uint64(s.Token)) // tokens are texts in JSON, people expect a number
	m.set(f.scope, s.Scope)
	m.set(f.write, s.WriteID)
}

// stamp reads it.
func (f fields) stamp(key string, m manifest) (items.Meta, error) {
	var s items.Meta
	for field, to := range map[string]*string{f.scope: &s.Scope, f.write: &s.WriteID} {
		if text, ok := m[field]; ok && json.Unmarshal(text, to) != nil {
			return items.Meta{}, stored(key, field, text)
		}
	}
	if text := string(m[f.token]); text != "" && text != "null" {
		var err error
		if s.Token, err = tokens.Parse(text); err != nil {
			return items.Meta{}, stored(key, f.token, m[f.token])
		}
	}
	return s, nil
}

// data reads which object has the data.
func (f fields) dataOf(key string, m manifest) (d data, err error) {
	if json.Unmarshal(m[f.data], &d) != nil || d.Object == "" {
		return data{}, stored(key, f.data, m[f.data])
	}
	return d, nil
}

func stored(key, field string, value json.RawMessage) error {
	return &guard.CorruptTokenError{Key: key, Field: field, Value: fmt.Sprintf("%.40s", value)}
}
