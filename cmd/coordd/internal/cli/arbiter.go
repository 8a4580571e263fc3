package cli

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
	NoArbiter       = "none"
	MemoryArbiter   = "memory" // lost when the process exits
	DynamoDBArbiter = "dynamodb"
)

const (
	defaultTable   = "coordd"
	DefaultCluster = "coordd" // the cluster's name in the arbiter
)

// ArbiterFlags selects an arbiter and a cluster in it.
type ArbiterFlags struct {
	Kind                      Choice
	Table, Name               string
	Region, Endpoint, profile string

	Timeout time.Duration // per request; 0 uses the store's default
}

// arbiterPrefix starts the names of these flags outside coordd arbiter.
const arbiterPrefix = "arbiter-"

// Register adds the flags for a command that runs nodes. name is the default cluster name. kinds
// lists the values of --arbiter, default first.
func (a *ArbiterFlags) Register(fs *pflag.FlagSet, name string, kinds ...string) {
	a.Kind = NewChoice(kinds...)
	fs.Var(&a.Kind, "arbiter", "arbiter type")
	a.registerName(fs, arbiterPrefix, name)
	a.registerStore(fs, arbiterPrefix)
}

// RegisterBare adds the flags without their prefix. They keep the prefixed environment variables.
func (a *ArbiterFlags) RegisterBare(fs *pflag.FlagSet) {
	a.Kind = NewChoice(DynamoDBArbiter)
	a.registerStore(fs, "")
	for _, name := range []string{"table", "region", "endpoint", "profile"} {
		shareEnv(fs, name)
	}
}

// RegisterBareName adds --name in the same way as RegisterBare.
func (a *ArbiterFlags) RegisterBareName(fs *pflag.FlagSet) {
	a.registerName(fs, "", DefaultCluster)
	shareEnv(fs, "name")
}

// shareEnv binds a flag to the environment variable of its prefixed form.
func shareEnv(fs *pflag.FlagSet, name string) {
	fs.Lookup(name).Annotations = map[string][]string{EnvAnnotation: {EnvName(arbiterPrefix + name)}}
}

func (a *ArbiterFlags) registerName(fs *pflag.FlagSet, prefix, defaultValue string) {
	usage := "cluster `name` within the table"
	if defaultValue == "" {
		usage += " (default: random)"
	}
	fs.StringVar(&a.Name, prefix+"name", defaultValue, usage)
}

func (a *ArbiterFlags) registerStore(fs *pflag.FlagSet, prefix string) {
	fs.StringVar(&a.Table, prefix+"table", defaultTable, "DynamoDB `table`")
	fs.StringVar(&a.Region, prefix+"region", "", "AWS `region` (default: from the AWS configuration)")
	fs.StringVar(&a.Endpoint, prefix+"endpoint", "", "custom DynamoDB `URL`, such as an emulator's")
	fs.StringVar(&a.profile, prefix+"profile", "", "AWS configuration `profile`")
}

// Unused returns the arbiter flags that are set although --arbiter is not.
func (a *ArbiterFlags) Unused(fs *pflag.FlagSet) (names []string) {
	if a.Enabled() || fs.Changed("arbiter") {
		return nil
	}
	for _, name := range []string{"table", "name", "region", "endpoint", "profile"} {
		if fs.Changed(arbiterPrefix + name) {
			names = append(names, "--"+arbiterPrefix+name)
		}
	}
	return names
}

// Enabled reports whether an arbiter is selected.
func (a *ArbiterFlags) Enabled() bool { return a.Kind.Value != NoArbiter }

// Open returns the selected store, or nil for none. Close it with CloseStore.
func (a *ArbiterFlags) Open(ctx context.Context, log *slog.Logger) (arbiter.Store, error) {
	switch a.Kind.Value {
	case NoArbiter:
		return nil, nil
	case MemoryArbiter:
		return arbiter.NewMemory(), nil
	}
	table, err := a.DynamoDB(ctx, log)
	if err != nil {
		return nil, err
	}
	return table, nil
}

// DynamoDB returns the DynamoDB store without sending a request.
func (a *ArbiterFlags) DynamoDB(ctx context.Context, log *slog.Logger) (*dynamodb.Store, error) {
	table, err := dynamodb.Open(ctx, dynamodb.Config{
		Table: a.Table, Endpoint: a.Endpoint, Region: a.Region, Profile: a.profile, Timeout: a.Timeout, Log: log,
	})
	if err != nil {
		return nil, Usagef("invalid arbiter configuration: %w", err)
	}
	return table, nil
}

// ShowCommand returns the coordd arguments that show this arbiter, or "" unless it is DynamoDB.
func (a *ArbiterFlags) ShowCommand() string {
	if a.Kind.Value != DynamoDBArbiter {
		return ""
	}
	line := "arbiter show --name " + a.Name
	for _, f := range []struct{ name, value, defaultValue string }{
		{"table", a.Table, defaultTable}, {"region", a.Region, ""}, {"endpoint", a.Endpoint, ""}, {"profile", a.profile, ""},
	} {
		if f.value != f.defaultValue {
			line += " --" + f.name + " " + f.value
		}
	}
	return line
}

// CloseStore closes a store's connections, if it has any. The store may be nil.
func CloseStore(s arbiter.Store) {
	if c, ok := s.(interface{ Close() }); ok {
		c.Close()
	}
}
