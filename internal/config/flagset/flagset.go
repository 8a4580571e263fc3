// Package flagset sets flags from the environment and from configuration files. It has the types of flags that
// the commands share with package member.
package flagset

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/storeurl"
)

// EnvAnnotation holds the name of a flag's environment variable.
const EnvAnnotation = "env"

// SourceAnnotation records the variable or file that set a flag.
const SourceAnnotation = "from"

// SectionAnnotation holds a flag's heading in the help.
const SectionAnnotation = "section"

// EndSection puts the flags registered since the previous call under a heading in the help.
func EndSection(fs *pflag.FlagSet, title string) {
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Annotations[SectionAnnotation] == nil {
			_ = fs.SetAnnotation(f.Name, SectionAnnotation, []string{title}) // f exists
		}
	})
}

// ApplyEnv sets flags from non-empty environment variables, unless the command line has set them.
func ApplyEnv(fs *pflag.FlagSet) error {
	var problems []error
	fs.VisitAll(func(f *pflag.Flag) {
		env := f.Annotations[EnvAnnotation]
		if len(env) == 0 || f.Changed {
			return
		}
		value := os.Getenv(env[0])
		if value == "" {
			return
		}
		if err := f.Value.Set(value); err != nil {
			problems = append(problems, fmt.Errorf("invalid environment variable %s=%q: %s",
				env[0], value, ExpectedValue(f, err)))
			return
		}
		f.Changed = true
		f.Annotations[SourceAnnotation] = env
	})
	return errors.Join(problems...)
}

// RecordFileSource records that a line of a file has set a flag.
func RecordFileSource(fs *pflag.FlagSet, flag string, file *configfile.File, line int) {
	fs.Lookup(flag).Changed = true
	_ = fs.SetAnnotation(flag, SourceAnnotation, []string{fmt.Sprintf("%s, line %d", file.Name, line)}) // it exists
}

// FileValue converts a value of a member's file to the flag's command-line syntax, and resolves its paths.
func FileValue(file *configfile.File, f *pflag.Flag, value *yaml.Node) (string, error) {
	text, err := scalar(f, value)
	switch kind, _ := pflag.UnquoteUsage(f); {
	case err != nil:
		return "", fmt.Errorf("%s: %w", f.Name, err)
	case kind == "file" || kind == "directory":
		return file.Resolve(text), nil
	case strings.HasSuffix(f.Value.Type(), URLListType):
		return storeurl.ReplaceFiles(text, file.Resolve), nil
	}
	return text, nil
}

func scalar(f *pflag.Flag, value *yaml.Node) (string, error) {
	kind, list := strings.CutSuffix(f.Value.Type(), ",...")
	separator := ","
	if strings.HasSuffix(kind, URLListType) {
		kind = "URLs"
		list = true
		separator = " "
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
	if f.Name == "arbiter-id" && value.Kind == yaml.ScalarNode && value.Value != "" { // it may look like a number
		return value.Value, nil
	}

	tag := "!!str"
	want := "want a quoted string"
	switch f.Value.Type() {
	case "bool":
		tag, want = "!!bool", ExpectedValue(f, nil)
	case "int", "uint32", "uint64":
		tag, want = "!!int", ExpectedValue(f, nil)
	case "duration":
		want = ExpectedValue(f, nil)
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
