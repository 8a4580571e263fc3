package blobguard

import (
	"fmt"
	"net/url"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// metadata are those of a blob. Their names come back with other capitals than they were sent.
type metadata map[string]*string

func (m metadata) get(name string) string {
	for n, v := range m {
		if strings.EqualFold(n, name) && v != nil {
			return *v
		}
	}
	return ""
}

// set replaces a value; the empty one is none.
func (m metadata) set(name, value string) {
	for n := range m {
		if strings.EqualFold(n, name) {
			delete(m, n)
		}
	}
	if value != "" {
		m[name] = &value
	}
}

// fields are the names of what a guard writes into metadata.
type fields struct{ token, scope, write, deleted string }

func fieldsBeside(token string) fields {
	f := fields{token: token}
	f.scope, f.write = items.MetaFields(token)
	f.deleted = strings.TrimSuffix(f.write, "_write") + "_deleted"
	return f
}

// stamp writes who has written a blob last.
func (f fields) stamp(m metadata, s items.Meta) {
	m.set(f.token, s.Token.String())
	m.set(f.scope, url.PathEscape(s.Scope)) // headers are ASCII
	m.set(f.write, s.WriteID)
}

// item reads what metadata tell of a blob that is there.
func (f fields) item(key string, m metadata) (items.Item, error) {
	scope, err := url.PathUnescape(m.get(f.scope))
	if err != nil {
		return items.Item{}, &guard.CorruptTokenError{Key: key, Field: f.scope, Value: clip(m.get(f.scope))}
	}
	i := items.Item{Meta: items.Meta{Scope: scope, WriteID: m.get(f.write)}, Exists: true, Deleted: m.get(f.deleted) != ""}
	if text := m.get(f.token); text != "" {
		if i.Token, err = tokens.Parse(text); err != nil {
			return items.Item{}, &guard.CorruptTokenError{Key: key, Field: f.token, Value: clip(text)}
		}
	}
	return i, nil
}

func clip(s string) string { return fmt.Sprintf("%.40s", s) }
