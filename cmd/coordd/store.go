package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/dynamodb"
)

// Values of --arbiter.
const (
	noArbiter       = "none"
	memoryArbiter   = "memory" // lost when the process exits
	dynamoDBArbiter = "dynamodb"
)

const (
	defaultTable   = "coordd"
	defaultCluster = "coordd" // the cluster's name in the arbiter
)

// arbiterFlags selects an arbiter and a cluster in it.
type arbiterFlags struct {
	kind                      choice
	table, name               string
	region, endpoint, profile string

	timeout time.Duration // per request; 0 uses the store's default
}

// arbiterPrefix starts the names of these flags outside coordd arbiter.
const arbiterPrefix = "arbiter-"

// register adds the flags for a command that runs nodes. name is the default cluster name. kinds
// lists the values of --arbiter, default first.
func (s *arbiterFlags) register(fs *pflag.FlagSet, name string, kinds ...string) {
	s.kind = newChoice(kinds...)
	fs.Var(&s.kind, "arbiter", "arbiter type")
	s.registerName(fs, arbiterPrefix, name)
	s.registerStore(fs, arbiterPrefix)
}

// registerBare adds the flags without their prefix. They keep the prefixed environment variables.
func (s *arbiterFlags) registerBare(fs *pflag.FlagSet) {
	s.kind = newChoice(dynamoDBArbiter)
	s.registerStore(fs, "")
	for _, name := range []string{"table", "region", "endpoint", "profile"} {
		shareEnv(fs, name)
	}
}

// registerBareName adds --name in the same way as registerBare.
func (s *arbiterFlags) registerBareName(fs *pflag.FlagSet) {
	s.registerName(fs, "", defaultCluster)
	shareEnv(fs, "name")
}

// shareEnv binds a flag to the environment variable of its prefixed form.
func shareEnv(fs *pflag.FlagSet, name string) {
	fs.Lookup(name).Annotations = map[string][]string{envAnnotation: {envName(arbiterPrefix + name)}}
}

func (s *arbiterFlags) registerName(fs *pflag.FlagSet, prefix, defaultValue string) {
	usage := "cluster `name` within the table"
	if defaultValue == "" {
		usage += " (default: random)"
	}
	fs.StringVar(&s.name, prefix+"name", defaultValue, usage)
}

func (s *arbiterFlags) registerStore(fs *pflag.FlagSet, prefix string) {
	fs.StringVar(&s.table, prefix+"table", defaultTable, "DynamoDB `table`")
	fs.StringVar(&s.region, prefix+"region", "", "AWS `region` (default: from the AWS configuration)")
	fs.StringVar(&s.endpoint, prefix+"endpoint", "", "custom DynamoDB `URL`, such as an emulator's")
	fs.StringVar(&s.profile, prefix+"profile", "", "AWS configuration `profile`")
}

// unused returns the arbiter flags that are set although --arbiter is not.
func (s *arbiterFlags) unused(fs *pflag.FlagSet) (names []string) {
	if s.enabled() || fs.Changed("arbiter") {
		return nil
	}
	for _, name := range []string{"table", "name", "region", "endpoint", "profile"} {
		if fs.Changed(arbiterPrefix + name) {
			names = append(names, "--"+arbiterPrefix+name)
		}
	}
	return names
}

// enabled reports whether an arbiter is selected.
func (s *arbiterFlags) enabled() bool { return s.kind.value != noArbiter }

// open returns the selected store, or nil for none. Close it with closeStore.
func (s *arbiterFlags) open(ctx context.Context, log *slog.Logger) (arbiter.Store, error) {
	switch s.kind.value {
	case noArbiter:
		return nil, nil
	case memoryArbiter:
		return arbiter.NewMemory(), nil
	}
	table, err := s.dynamoDB(ctx, log)
	if err != nil {
		return nil, err
	}
	return table, nil
}

// dynamoDB returns the DynamoDB store without sending a request.
func (s *arbiterFlags) dynamoDB(ctx context.Context, log *slog.Logger) (*dynamodb.Store, error) {
	table, err := dynamodb.Open(ctx, dynamodb.Config{
		Table: s.table, Endpoint: s.endpoint, Region: s.region, Profile: s.profile, Timeout: s.timeout, Log: log,
	})
	if err != nil {
		return nil, usagef("invalid arbiter configuration: %w", err)
	}
	return table, nil
}

// showCommand returns the coordd arguments that show this arbiter, or "" unless it is DynamoDB.
func (s *arbiterFlags) showCommand() string {
	if s.kind.value != dynamoDBArbiter {
		return ""
	}
	line := "arbiter show --name " + s.name
	for _, f := range []struct{ name, value, defaultValue string }{
		{"table", s.table, defaultTable}, {"region", s.region, ""}, {"endpoint", s.endpoint, ""}, {"profile", s.profile, ""},
	} {
		if f.value != f.defaultValue {
			line += " --" + f.name + " " + f.value
		}
	}
	return line
}

// closeStore closes a store's connections, if it has any. The store may be nil.
func closeStore(s arbiter.Store) {
	if c, ok := s.(interface{ Close() }); ok {
		c.Close()
	}
}
