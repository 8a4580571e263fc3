package servecmd

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

// configFlag names the configuration file, a YAML mapping from flag names to values.
const configFlag = "config"

const maxConfigBytes = 1 << 20

// flagOnly lists the flags that a configuration file cannot set.
var flagOnly = map[string]bool{configFlag: true, "check": true, "help": true}

// applyConfig sets flags from the file, unless the command line or the environment has set them. It
// validates overridden values too.
func applyConfig(flags *pflag.FlagSet, file string) error {
	root, err := readConfig(file)
	if err != nil {
		return cli.Usagef("%s: %w", file, err)
	}
	if root == nil {
		return nil
	}
	var problems []error
	lines := map[string]int{} // line number by key
	for i := 0; i < len(root.Content); i += 2 {
		key, value := root.Content[i], root.Content[i+1]
		err := setKey(flags, file, key, value)
		if first := lines[key.Value]; first != 0 {
			err = fmt.Errorf("duplicate key %s (first on line %d)", key.Value, first)
		}
		lines[key.Value] = key.Line
		if err != nil {
			problems = append(problems, fmt.Errorf("line %d: %w", key.Line, err))
		}
	}
	if len(problems) > 0 {
		return cli.Usagef("%s: %w", file, errors.Join(problems...))
	}
	return nil
}

// readConfig returns the file's mapping, or nil if the file is empty.
func readConfig(file string) (*yaml.Node, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, cli.WithoutPath(err)
	}
	defer f.Close()
	text, err := io.ReadAll(io.LimitReader(f, maxConfigBytes+1))
	switch {
	case err != nil:
		return nil, cli.WithoutPath(err)
	case len(text) > maxConfigBytes:
		return nil, fmt.Errorf("file is longer than %d bytes", maxConfigBytes)
	}
	documents := yaml.NewDecoder(bytes.NewReader(text))
	var document, second yaml.Node
	switch err := documents.Decode(&document); {
	case errors.Is(err, io.EOF):
		return nil, nil
	case err != nil:
		return nil, errors.New(strings.TrimPrefix(err.Error(), "yaml: ")) //arch:error-text for wording only
	case documents.Decode(&second) == nil:
		return nil, fmt.Errorf("line %d: unexpected second YAML document", second.Line)
	}
	root := document.Content[0]
	switch {
	case root.Kind == yaml.ScalarNode && root.Tag == "!!null":
		return nil, nil
	case root.Kind != yaml.MappingNode:
		return nil, fmt.Errorf("line %d: want lines of the form key: value", root.Line)
	}
	return root, nil
}

// setKey validates a value and sets its flag, unless the flag is already set.
func setKey(flags *pflag.FlagSet, file string, key, value *yaml.Node) error {
	f := flags.Lookup(key.Value)
	if f == nil || flagOnly[f.Name] {
		near := cli.SimilarFlags(flags, key.Value)
		near = slices.DeleteFunc(near, func(name string) bool { return flagOnly[name] })
		return fmt.Errorf("unknown key %q%s", key.Value, cli.DidYouMean(near))
	}
	text, err := scalar(f, value)
	if err != nil {
		return fmt.Errorf("%s: %w", key.Value, err)
	}
	target := f.Value
	if strings.HasSuffix(target.Type(), cli.URLListType) && f.Changed { // Set would add to the list
		return nil
	}
	if _, adds := target.(*domainSites); adds && f.Changed { // Set could not undo the addition
		target = new(domainSites)
	}
	before := target.String()
	if err := target.Set(text); err != nil {
		return fmt.Errorf("invalid %s %q: %s", key.Value, text, cli.ExpectedValue(f, err))
	}
	if f.Changed {
		return target.Set(before)
	}
	f.Changed = true
	f.Annotations[cli.SourceAnnotation] = []string{fmt.Sprintf("%s, line %d", file, key.Line)}
	return nil
}

// scalar converts a YAML value to the flag's command-line syntax.
func scalar(f *pflag.Flag, value *yaml.Node) (string, error) {
	kind, list := strings.CutSuffix(f.Value.Type(), ",...")
	separator := ","
	if strings.HasSuffix(kind, cli.URLListType) {
		kind, list, separator = "URLs", true, " "
	}
	if list && value.Kind == yaml.SequenceNode {
		var items []string
		for _, item := range value.Content {
			if item.ShortTag() != "!!str" {
				return "", fmt.Errorf("want a list of %s, not %q", kind, item.Value)
			}
			items = append(items, item.Value)
		}
		return strings.Join(items, separator), nil
	}
	tag, want := "!!str", "want a quoted string"
	switch f.Value.Type() {
	case "bool":
		tag, want = "!!bool", cli.ExpectedValue(f, nil)
	case "int", "uint32", "uint64":
		tag, want = "!!int", cli.ExpectedValue(f, nil)
	case "duration":
		want = cli.ExpectedValue(f, nil)
	}
	switch value.ShortTag() {
	case tag:
		return value.Value, nil
	case "!!null":
		return "", errors.New("missing value; set one or remove the line")
	case "!!seq", "!!map":
		return "", fmt.Errorf("%s, not a list or a mapping", want)
	}
	return "", fmt.Errorf("invalid value %q: %s", value.Value, want)
}
