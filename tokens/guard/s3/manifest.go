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

// fields holds the names of a manifest's fields.
type fields struct{ token, scope, write, deleted, data, files string }

func newFields(token string) fields {
	f := fields{token: token}
	f.scope, f.write = items.MetaFields(token)
	stem := strings.TrimSuffix(f.write, "_write")
	f.deleted = stem + "_deleted"
	f.data = stem + "_data"
	f.files = stem + "_files"
	return f
}

// manifest is the JSON object stored at a key, with undecoded values.
type manifest map[string]json.RawMessage

// dataRef identifies the object that holds a document's data.
type dataRef struct {
	Object string `json:"object"`
	Size   int    `json:"size"`   // in bytes
	SHA256 string `json:"sha256"` // in hexadecimal
}

func newDataRef(object string, content []byte) dataRef {
	sum := sha256.Sum256(content)
	return dataRef{Object: object, Size: len(content), SHA256: hex.EncodeToString(sum[:])}
}

func (d dataRef) matches(content []byte) bool { return newDataRef(d.Object, content) == d }

// parse decodes the object at a key. legacy is set if it is plain data instead of a manifest.
func (f fields) parse(text []byte) (m manifest, legacy bool) {
	if json.Unmarshal(text, &m) != nil || m == nil {
		return manifest{}, true
	}
	return m, !f.isTombstone(m) && m[f.data] == nil && m[f.files] == nil
}

func (f fields) isTombstone(m manifest) bool { return string(m[f.deleted]) == "true" }

func (m manifest) set(field string, value any) {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // callers pass only values that always marshal
	}
	m[field] = text
}

func (f fields) setMeta(m manifest, s items.Meta) {
	m.set(f.token, uint64(s.Token)) // Token marshals as a string, but the format has a number
	m.set(f.scope, s.Scope)
	m.set(f.write, s.WriteID)
}

func (f fields) meta(key string, m manifest) (items.Meta, error) {
	var s items.Meta
	for field, to := range map[string]*string{f.scope: &s.Scope, f.write: &s.WriteID} {
		if text, ok := m[field]; ok && json.Unmarshal(text, to) != nil {
			return items.Meta{}, corruptField(key, field, text)
		}
	}
	if text := string(m[f.token]); text != "" && text != "null" {
		var err error
		if s.Token, err = tokens.Parse(text); err != nil {
			return items.Meta{}, corruptField(key, f.token, m[f.token])
		}
	}
	return s, nil
}

func (f fields) dataOf(key string, m manifest) (d dataRef, err error) {
	if json.Unmarshal(m[f.data], &d) != nil || d.Object == "" {
		return dataRef{}, corruptField(key, f.data, m[f.data])
	}
	return d, nil
}

func corruptField(key, field string, value json.RawMessage) error {
	return &guard.CorruptTokenError{Key: key, Field: field, Value: fmt.Sprintf("%.40s", value)}
}
