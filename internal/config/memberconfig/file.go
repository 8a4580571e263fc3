package memberconfig

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// flagOnly lists the flags that a configuration file cannot set.
var flagOnly = map[string]bool{"config": true, "check": true, "help": true}

// ApplyFile sets flags from the file, unless the command line or the environment has set them. It
// validates overridden values too.
func ApplyFile(flags *pflag.FlagSet, name string) error {
	file, err := configfile.Read(name)
	if err == nil {
		err = file.Each(func(key, value *yaml.Node) error { return setKey(flags, file, key, value) })
	}
	if err != nil {
		return errs.Errorf(leases.ErrInvalid, "%v", err)
	}
	return nil
}

// CheckKeys validates the keys of a member that will also have TLS and an arbiter. It reads no files. With an error,
// it returns the key at fault, if that is known.
func CheckKeys(config map[string]any) (key string, _ error) {
	flags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	s := Register(flags, flagset.Keys)
	for _, key := range slices.Sorted(maps.Keys(config)) {
		var value yaml.Node
		err := value.Encode(config[key])
		if err = cmp.Or(err, setKey(flags, &configfile.File{}, &yaml.Node{Value: key}, &value)); err != nil {
			return key, err
		} else if err := RejectZeros(flags, flagset.Keys); err != nil {
			return key, err
		}
	}

	c := s.nodeConfig()
	c.Insecure, c.GossipKeyring, c.Arbiter = true, "", arbiter.NewMemory()
	err := flagset.Keys.Rename(c.Validate())
	if invalid, ok := errors.AsType[*leases.InvalidError](err); ok {
		return invalid.Field, invalid
	}
	return "", err
}

// Set sets a key as the command line would, so that it overrides the environment and the file.
func Set(flags *pflag.FlagSet, key, value string) error {
	f, err := lookup(flags, key)
	if err != nil {
		return err
	}

	if err := f.Value.Set(value); err != nil {
		return fmt.Errorf("invalid %s %q: %s", key, value, flagset.ExpectedValue(f, err))
	}
	f.Changed = true

	return nil
}

func lookup(flags *pflag.FlagSet, key string) (*pflag.Flag, error) {
	f := flags.Lookup(key)
	if f == nil || flagOnly[f.Name] {
		near := flagset.Similar(flags, key)
		near = slices.DeleteFunc(near, func(name string) bool { return flagOnly[name] })
		return nil, fmt.Errorf("unknown key %q%s", key, flagset.DidYouMean(near))
	}

	return f, nil
}

// setKey validates a value and sets its flag, unless the flag is already set.
func setKey(flags *pflag.FlagSet, file *configfile.File, key, value *yaml.Node) error {
	f, err := lookup(flags, key.Value)
	if err != nil {
		return err
	}

	text, err := flagset.FileValue(file, f, value)
	if err != nil {
		return err
	}

	target := f.Value
	if strings.HasSuffix(target.Type(), flagset.URLListType) && f.Changed { // Set would add to the list
		return nil
	}
	if _, adds := target.(*domainSites); adds && f.Changed { // Set could not undo the addition
		target = new(domainSites)
	}

	before := target.String()
	if err := target.Set(text); err != nil {
		return fmt.Errorf("invalid %s %q: %s", key.Value, text, flagset.ExpectedValue(f, err))
	}
	if f.Changed {
		return target.Set(before)
	}

	flagset.RecordFileSource(flags, f.Name, file, key.Line)
	return nil
}
