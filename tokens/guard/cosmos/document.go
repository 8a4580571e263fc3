package cosmos

import (
	"encoding/json"
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// document is a JSON object with undecoded values.
type document map[string]json.RawMessage

// fields holds the names of the fields that a guard adds.
type fields struct{ token, scope, write, deleted, data string }

func newFields(token string) fields {
	f := fields{token: token}
	f.scope, f.write = items.MetaFields(token)
	stem := strings.TrimSuffix(f.write, "_write")
	f.deleted = stem + "_deleted"
	f.data = stem + "_data"
	return f
}

// systemFields are added by the service.
var systemFields = []string{"_rid", "_self", "_etag", "_attachments", "_ts"}

const (
	idField  = "id"
	ttlField = "ttl"
	// forever overrides the container's default TTL.
	forever = -1
)

// encode converts an item to a document, in the format described in the package comment.
func (s *store) encode(id string, path []string, it items.Item) ([]byte, error) {
	doc, isDocument := parse(it.Data, id)
	switch {
	case it.Deleted:
		doc = document{}
		doc.set(ttlField, forever)
		doc.set(s.fields.deleted, true)
	case isDocument:
		delete(doc, s.fields.data)
		delete(doc, s.fields.deleted)
	default:
		doc = document{}
		doc.set(s.fields.data, append([]byte{}, it.Data...))
	}
	if s.perDocument {
		if ttl, ok := doc[ttlField]; ok && string(ttl) != strconv.Itoa(forever) {
			return nil, guard.Invalidf("data", "ttl "+string(ttl),
				"no ttl, because the token would expire with the document")
		}
		doc.set(ttlField, forever)
	}

	doc.set(s.fields.token, uint64(it.Token)) // Token marshals as a string, but conditions need a number
	doc.set(s.fields.scope, it.Scope)
	doc.set(s.fields.write, it.WriteID)
	return s.marshal(doc, id, path)
}

// parse reports whether data is a JSON object with the given ID, and returns it.
func parse(data []byte, id string) (doc document, ok bool) {
	var value string
	ok = utf8.Valid(data) && json.Unmarshal(data, &doc) == nil && json.Unmarshal(doc[idField], &value) == nil &&
		value == id
	return doc, ok
}

// marshal sets the ID and partition key and encodes doc. It rejects a different partition key.
func (s *store) marshal(doc document, id string, path []string) ([]byte, error) {
	doc.set(idField, id)
	if !s.perDocument {
		if err := doc.setPath(path, s.partition); err != nil {
			return nil, err
		}
	}
	return json.Marshal(doc)
}

func (d document) set(field string, value any) {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // callers pass only values that always marshal
	}
	d[field] = text
}

// setPath sets a nested field to text, and fails if it already has another value.
func (d document) setPath(path []string, text string) error {
	existing, ok := d[path[0]]
	if len(path) > 1 {
		inner := document{}
		if ok && (json.Unmarshal(existing, &inner) != nil || inner == nil) {
			return partitionMismatch(path[0], existing, "an object")
		}
		if err := inner.setPath(path[1:], text); err != nil {
			return err
		}
		d.set(path[0], inner)
		return nil
	}

	var value string
	if ok && (json.Unmarshal(existing, &value) != nil || value != text) {
		return partitionMismatch(path[0], existing, fmt.Sprintf("%q or absent", text))
	}

	d.set(path[0], text)
	return nil
}

func partitionMismatch(field string, existing json.RawMessage, want string) error {
	return guard.Invalidf("data", fmt.Sprintf("%s: %.40s", field, existing), "%s to be %s", field, want)
}

// decode is the inverse of encode.
func (s *store) decode(key string, text []byte, etag string) (items.Item, error) {
	var doc document
	if err := json.Unmarshal(text, &doc); err != nil {
		return items.Item{}, fmt.Errorf("decode document %q: %w", key, err)
	}

	it := items.Item{Exists: true, Version: etag}
	var err error
	if it.Meta, err = s.fields.meta(key, doc); err != nil {
		return items.Item{}, err
	}

	it.Deleted = string(doc[s.fields.deleted]) == "true"
	if it.Deleted {
		return it, nil
	}
	if data, ok := doc[s.fields.data]; ok && string(data) != "null" {
		if err := json.Unmarshal(data, &it.Data); err != nil {
			return items.Item{}, corruptField(key, s.fields.data, data)
		}
		return it, nil
	}

	for _, f := range append([]string{s.fields.token, s.fields.scope, s.fields.write, s.fields.deleted, s.fields.data},
		systemFields...) {
		delete(doc, f)
	}
	if s.perDocument {
		delete(doc, ttlField)
	}

	it.Data, err = json.Marshal(doc)
	return it, err
}

func (f fields) meta(key string, doc document) (items.Meta, error) {
	var st items.Meta
	for field, to := range map[string]*string{f.scope: &st.Scope, f.write: &st.WriteID} {
		if text, ok := doc[field]; ok && json.Unmarshal(text, to) != nil {
			return items.Meta{}, corruptField(key, field, text)
		}
	}

	text := string(doc[f.token])
	if text == "" || text == "null" {
		return st, nil
	}

	n, err := strconv.ParseFloat(text, 64)
	if err != nil || n != math.Trunc(n) || n < 1 || n > float64(tokens.Max) {
		return items.Meta{}, corruptField(key, f.token, doc[f.token])
	}

	st.Token = tokens.Token(n)
	return st, nil
}

func corruptField(key, field string, value json.RawMessage) error {
	return &guard.CorruptTokenError{Key: key, Field: field, Value: fmt.Sprintf("%.40s", value)}
}
