// Package storeurl opens the stores of an arbiter by their URLs. It links the SDKs of all stores.
package storeurl

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/blob"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/dynamodb"
	"github.com/coordd/coordd/arbiter/postgres"
	"github.com/coordd/coordd/arbiter/replicated"
)

// Store is one store of an arbiter, of any kind.
type Store interface {
	arbiter.Lister
	check.Store
	// Create creates the table or container if it is missing. If it exists, Create needs no more
	// permissions than a member has.
	Create(context.Context) error
	Health() arbiter.Health
	Close()
}

// storeParameters lists the query parameters of each URL scheme.
var storeParameters = map[string][]string{
	"dynamodb": {"region", "endpoint", "profile", "prefix", "site"},
	"azblob":   {"endpoint", "key_file", "prefix", "site"},
	"postgres": append([]string{"password_file", "table", "prefix", "site"}, postgres.Parameters()...),
}

var validPrefix = regexp.MustCompile(`^[A-Za-z0-9_-]{1,63}$`)

// urlSecret matches a password or a shared access signature in a URL. It does not rely on URL
// syntax, because a password often has unescaped characters.
var urlSecret = regexp.MustCompile(`(?i)(://[^\s:]*:)\S*@|([?&;](?:sig|\w*password|accountkey)=)[^\s"]*`)

// Redact removes the secrets of any URLs from a message.
func Redact(message string) string { return urlSecret.ReplaceAllString(message, "$1$2...") }

// Open opens the store at a URL without sending a request. Replica.Store is a Store, which
// the caller must close. Errors never quote the URL. log may be nil.
func Open(ctx context.Context, raw string, log *slog.Logger) (r replicated.Replica, _ error) {
	u, q, err := parseStoreURL(raw)
	if err != nil {
		return r, err
	}

	var store Store
	switch path := strings.Trim(u.Path, "/"); u.Scheme {
	case "dynamodb":
		if u.User != nil || u.Port() != "" || path != "" {
			return r, errors.New("want dynamodb://TABLE?region=REGION")
		}
		store, err = dynamodb.Open(ctx, dynamodb.Config{
			Table: u.Host, Region: q.Get("region"), Endpoint: q.Get("endpoint"), Profile: q.Get("profile"), Log: log,
		})
	case "azblob":
		if u.User != nil {
			return r, errors.New("want azblob://ACCOUNT/CONTAINER")
		}
		store, err = blob.Open(blob.Config{
			Account: u.Host, Container: path, Endpoint: q.Get("endpoint"), KeyFile: q.Get("key_file"), Log: log,
		})
	case "postgres":
		params := url.Values{}
		for _, name := range postgres.Parameters() {
			params[name] = q[name]
		}
		store, err = postgres.Open(postgres.Config{
			Host: u.Hostname(), Port: u.Port(), Database: path, User: u.User.Username(), Table: q.Get("table"),
			Params: params, PasswordFile: q.Get("password_file"), Log: log,
		})
	}
	if err != nil {
		return r, err
	}

	r = replicated.Replica{Store: store, Name: store.Health().Store, Site: q.Get("site"), Prefix: q.Get("prefix")}
	if r.Prefix != "" {
		r.Name += " with prefix " + r.Prefix
	}
	return r, nil
}

// parseStoreURL checks what the URLs of all stores have in common.
func parseStoreURL(raw string) (*url.URL, url.Values, error) {
	errSecret := errors.New(
		"it has a password or signature; pass secrets in a file or the environment (see coordd arbiter --help)",
	)
	if urlSecret.MatchString(raw) {
		return nil, nil, errSecret
	}

	u, err := url.Parse(strings.Replace(raw, "postgresql://", "postgres://", 1))
	if err != nil || storeParameters[u.Scheme] == nil || u.Host == "" || u.Fragment != "" {
		return nil, nil, errors.New(
			"want dynamodb://TABLE, azblob://ACCOUNT/CONTAINER or postgres://USER@HOST/DATABASE",
		)
	}

	q, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, nil, errors.New("malformed parameters; want ?NAME=VALUE&NAME=VALUE")
	}

	for name, values := range q {
		switch known := storeParameters[u.Scheme]; {
		case !slices.Contains(known, name):
			return nil, nil, fmt.Errorf("unknown parameter %.20q; want %s", name, strings.Join(known, ", "))
		case len(values) > 1:
			return nil, nil, fmt.Errorf("parameter %s is repeated", name)
		case name == "prefix" && !validPrefix.MatchString(values[0]):
			return nil, nil, errors.New("invalid prefix; want 1 to 63 letters, digits, - and _")
		case urlSecret.MatchString(values[0]): // escaped in an endpoint
			return nil, nil, errSecret
		}
	}
	return u, q, nil
}

// CloseAll closes the stores' connections.
func CloseAll(replicas []replicated.Replica) {
	for _, r := range replicas {
		Close(r.Store)
	}
}

// Close closes a store's connections, if it has any. The store may be nil.
func Close(s arbiter.Store) {
	if c, ok := s.(interface{ Close() }); ok {
		c.Close()
	}
}

var storeFile = regexp.MustCompile(`[?&](key_file|password_file|passfile|sslrootcert|sslcert|sslkey)=[^&\s]+`)

// ReplaceFiles replaces each path in the parameters of store URLs.
func ReplaceFiles(urls string, replace func(path string) string) string {
	return storeFile.ReplaceAllStringFunc(urls, func(parameter string) string {
		name, escaped, _ := strings.Cut(parameter, "=")
		path, err := url.QueryUnescape(escaped)
		if err != nil || parameter[1:] == "sslrootcert=system" {
			return parameter
		}
		return name + "=" + strings.NewReplacer("%2F", "/", "+", "%20").Replace(url.QueryEscape(replace(path)))
	})
}
