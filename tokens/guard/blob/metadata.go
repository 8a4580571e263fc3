package blobguard

import (
	"fmt"
	"maps"
	"net/url"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

// metadata is a blob's metadata. Names are case-insensitive, because responses change their case.
type metadata map[string]*string

func (m metadata) get(name string) string {
	for n, v := range m {
		if strings.EqualFold(n, name) && v != nil {
			return *v
		}
	}
	return ""
}

// set replaces a value, or removes it if value is empty.
func (m metadata) set(name, value string) {
	maps.DeleteFunc(m, func(n string, _ *string) bool { return strings.EqualFold(n, name) })
	if value != "" {
		m[name] = &value
	}
}

// fields holds the metadata names that a guard uses.
type fields struct{ token, scope, write, deleted string }

func newFields(token string) fields {
	f := fields{token: token}
	f.scope, f.write = items.MetaFields(token)
	f.deleted = strings.TrimSuffix(f.write, "_write") + "_deleted"
	return f
}

func (f fields) setMeta(m metadata, s items.Meta) {
	m.set(f.token, s.Token.String())
	m.set(f.scope, url.PathEscape(s.Scope)) // headers are ASCII
	m.set(f.write, s.WriteID)
}

// item decodes the metadata of an existing blob.
func (f fields) item(key string, m metadata) (items.Item, error) {
	scope, err := url.PathUnescape(m.get(f.scope))
	if err != nil {
		return items.Item{}, &guard.CorruptTokenError{
			Key: key, Field: f.scope, Value: fmt.Sprintf("%.40s", m.get(f.scope)),
		}
	}

	i := items.Item{
		Meta: items.Meta{Scope: scope, WriteID: m.get(f.write)}, Exists: true,
		Deleted: strings.EqualFold(m.get(f.deleted), "true"),
	}
	if text := m.get(f.token); text != "" {
		if i.Token, err = tokens.Parse(text); err != nil {
			return items.Item{}, &guard.CorruptTokenError{Key: key, Field: f.token, Value: fmt.Sprintf("%.40s", text)}
		}
	}
	return i, nil
}
