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

// document is a JSON object, its values as they were written.
type document map[string]json.RawMessage

// fields are the names of what a guard writes into a document.
type fields struct{ token, scope, write, deleted, data string }

func fieldsBeside(token string) fields {
	f := fields{token: token}
	f.scope, f.write = items.MetaFields(token)
	stem := strings.TrimSuffix(f.write, "_write")
	f.deleted, f.data = stem+"_deleted", stem+"_data"
	return f
}

// system are the fields that the store writes into every document.
var system = []string{"_rid", "_self", "_etag", "_attachments", "_ts"}

const (
	idField  = "id"
	ttlField = "ttl"
	// forever keeps a document, whatever its container's default time to live is.
	forever = -1
)

// encode makes the document of an item: data that are that document, or one that keeps the
// data as base64.
func (s *store) encode(key string, path []string, it items.Item) ([]byte, error) {
	id := documentID(key)
	doc, whole := parse(it.Data, id)
	switch {
	case it.Deleted:
		doc = document{}
		doc.set(ttlField, forever)
		doc.set(s.fields.deleted, true)
	case whole:
		delete(doc, s.fields.data)
		delete(doc, s.fields.deleted)
	default:
		doc = document{}
		doc.set(s.fields.data, append([]byte{}, it.Data...))
	}
	if s.perDocument {
		if ttl, ok := doc[ttlField]; ok && string(ttl) != strconv.Itoa(forever) {
			return nil, &guard.InvalidError{Field: "data", Value: "ttl " + string(ttl), Want: "none: the token would expire with the document"}
		}
		doc.set(ttlField, forever)
	}
	doc.set(s.fields.token, uint64(it.Token)) // tokens are texts in JSON, conditions want a number
	doc.set(s.fields.scope, it.Scope)
	doc.set(s.fields.write, it.WriteID)
	return s.place(doc, id, path)
}

// parse reads data that are a document: a JSON object with the id that is to be its own.
func parse(data []byte, id string) (doc document, ok bool) {
	var has string
	ok = utf8.Valid(data) && json.Unmarshal(data, &doc) == nil && json.Unmarshal(doc[idField], &has) == nil && has == id
	return doc, ok
}

// place writes id and partition key into a document, unless it has another key, and returns
// its text.
func (s *store) place(doc document, id string, path []string) ([]byte, error) {
	doc.set(idField, id)
	if !s.perDocument {
		if err := doc.place(path, s.partition); err != nil {
			return nil, err
		}
	}
	return json.Marshal(doc)
}

// set gives a field a value, which JSON can hold.
func (d document) set(field string, value any) {
	text, err := json.Marshal(value)
	if err != nil {
		panic(err) // all callers give numbers, texts, and bytes
	}
	d[field] = text
}

// place writes a text at a path, and refuses a document that has another there.
func (d document) place(path []string, text string) error {
	there, ok := d[path[0]]
	if len(path) > 1 {
		inner := document{}
		if ok && (json.Unmarshal(there, &inner) != nil || inner == nil) {
			return misplaced(path[0], there, "an object")
		}
		if err := inner.place(path[1:], text); err != nil {
			return err
		}
		d.set(path[0], inner)
		return nil
	}
	var has string
	if ok && (json.Unmarshal(there, &has) != nil || has != text) {
		return misplaced(path[0], there, fmt.Sprintf("%q, or no such field", text))
	}
	d.set(path[0], text)
	return nil
}

func misplaced(field string, there json.RawMessage, want string) error {
	return &guard.InvalidError{Field: "data", Value: fmt.Sprintf("%s: %.40s", field, there), Want: field + " to be " + want}
}

// decode makes the item of a document.
func (s *store) decode(key string, text []byte, etag string) (items.Item, error) {
	var doc document
	if err := json.Unmarshal(text, &doc); err != nil {
		return items.Item{}, fmt.Errorf("document of %q: %w", key, err)
	}
	it := items.Item{Exists: true, Version: etag}
	var err error
	if it.Meta, err = s.fields.stamp(key, doc); err != nil {
		return items.Item{}, err
	}
	if it.Deleted = string(doc[s.fields.deleted]) == "true"; it.Deleted {
		return it, nil
	}
	if data, ok := doc[s.fields.data]; ok {
		if err := json.Unmarshal(data, &it.Data); err != nil {
			return items.Item{}, stored(key, s.fields.data, data)
		}
		return it, nil
	}
	for _, f := range append([]string{s.fields.token, s.fields.scope, s.fields.write, s.fields.deleted}, system...) {
		delete(doc, f)
	}
	if s.perDocument {
		delete(doc, ttlField)
	}
	it.Data, err = json.Marshal(doc)
	return it, err
}

// stamp reads who has written a document last.
func (f fields) stamp(key string, doc document) (items.Meta, error) {
	var st items.Meta
	for field, to := range map[string]*string{f.scope: &st.Scope, f.write: &st.WriteID} {
		if text, ok := doc[field]; ok && json.Unmarshal(text, to) != nil {
			return items.Meta{}, stored(key, field, text)
		}
	}
	text := string(doc[f.token])
	if text == "" || text == "null" {
		return st, nil
	}
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || n != math.Trunc(n) || n < 1 || n > float64(tokens.Max) {
		return items.Meta{}, stored(key, f.token, doc[f.token])
	}
	st.Token = tokens.Token(n)
	return st, nil
}

func stored(key, field string, value json.RawMessage) error {
	return &guard.CorruptTokenError{Key: key, Field: field, Value: fmt.Sprintf("%.40s", value)}
}
