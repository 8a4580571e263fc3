// Package configfile reads the YAML files of members and clients, which map flag names to values.
package configfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

const maxBytes = 1 << 20

// File is a parsed file.
type File struct {
	Name string     // as given to Read
	Path string     // absolute
	Root *yaml.Node // a mapping
}

// Read parses a file. It accepts an empty one.
func Read(name string) (*File, error) {
	root, err := parse(name)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	path, err := filepath.Abs(name)
	return &File{Name: name, Path: path, Root: root}, err
}

func parse(name string) (*yaml.Node, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, errors.Unwrap(err) // Read names the file
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(f, maxBytes+1))
	switch {
	case err != nil:
		return nil, errors.Unwrap(err)
	case len(text) > maxBytes:
		return nil, fmt.Errorf("file is longer than %d bytes", maxBytes)
	}

	documents := yaml.NewDecoder(bytes.NewReader(text))
	var document, second yaml.Node
	switch err := documents.Decode(&document); {
	case errors.Is(err, io.EOF) || err == nil && document.Content[0].Tag == "!!null":
		return &yaml.Node{Kind: yaml.MappingNode, Line: 1}, nil
	case err != nil:
		return nil, errors.New(strings.TrimPrefix(err.Error(), "yaml: ")) //arch:error-text for wording only
	case documents.Decode(&second) == nil:
		return nil, fmt.Errorf("line %d: unexpected second YAML document", second.Line)
	case document.Content[0].Kind != yaml.MappingNode:
		return nil, fmt.Errorf("line %d: want lines of the form key: value", document.Content[0].Line)
	}
	return document.Content[0], nil
}

// Each calls fn for each key. It returns all of fn's errors, and one for each duplicate, with their lines.
func (f *File) Each(fn func(key, value *yaml.Node) error) error {
	var problems []error
	lines := map[string]int{} // by key
	for pair := range slices.Chunk(f.Root.Content, 2) {
		key := pair[0]
		err := fn(key, pair[1])
		if first := lines[key.Value]; first != 0 {
			err = fmt.Errorf("duplicate key %s (first on line %d)", key.Value, first)
		}
		lines[key.Value] = key.Line
		if err != nil {
			problems = append(problems, fmt.Errorf("line %d: %w", key.Line, err))
		}
	}
	if len(problems) > 0 {
		return fmt.Errorf("%s: %w", f.Name, errors.Join(problems...))
	}
	return nil
}

// Has reports whether the file has any of the keys.
func (f *File) Has(keys ...string) bool {
	for pair := range slices.Chunk(f.Root.Content, 2) {
		if slices.Contains(keys, pair[0].Value) {
			return true
		}
	}
	return false
}

// Resolve makes a path from the file absolute, starting at the file's directory.
func (f *File) Resolve(path string) string {
	if path == "" || filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(filepath.Dir(f.Path), path)
}

var (
	credentialKeys = []string{"ca", "cert", "key", "auth-token-file"}

	// ClientKeys lists the keys of a client's file. The Python client has the same list.
	ClientKeys = append([]string{"addr", "cluster-id", "site"}, credentialKeys...)
)

// ClientValue returns a value of a client's file in the syntax of its flag, with a path resolved.
func (f *File) ClientValue(key string, value *yaml.Node) (string, error) {
	if !slices.Contains(ClientKeys, key) {
		return "", fmt.Errorf("unknown key %q: a client's file has only %s", key, strings.Join(ClientKeys, ", "))
	}

	var addrs []string
	switch {
	case key == "addr" && value.Decode(&addrs) == nil && len(addrs) > 0:
		return strings.Join(addrs, ","), nil
	case value.Kind != yaml.ScalarNode || value.Value == "":
		return "", fmt.Errorf("%s: want a value; set one or remove the line", key)
	case slices.Contains(credentialKeys, key):
		return f.Resolve(value.Value), nil
	}
	return value.Value, nil
}

// Overridden reports whether a client must ignore a key of its file. isSet reports the settings that it has from
// elsewhere. One kind of credentials overrides the other.
func Overridden(key string, isSet func(key string) bool) bool {
	return isSet(key) || (key == "cert" || key == "key") && isSet("auth-token-file") ||
		key == "auth-token-file" && isSet("cert")
}

// EnvName returns the environment variable for a key.
func EnvName(key string) string {
	return "COORDD_" + strings.ToUpper(strings.ReplaceAll(key, "-", "_"))
}
