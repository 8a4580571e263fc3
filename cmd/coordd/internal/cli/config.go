package cli

import (
	"fmt"
	"net"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/hostaddr"
)

// ConfigFlag names the file of a member or a client.
const ConfigFlag = "config"

// config is the value of --config in all commands but serve, which reads every key of a member's file itself.
type config struct {
	name    string
	arbiter bool // the command manages a member's arbiter; dev and drill must never get its stores

	file       *configfile.File  // nil without --config
	clientFile string            // the absolute path, if it is a client's file
	values     map[string]string // the file's values that nothing overrides, by flag
}

func (c *config) String() string     { return c.name }
func (c *config) Type() string       { return "string" }
func (c *config) Set(s string) error { c.name = s; return nil }

// addConfigFlag adds --config to a command that a file has settings for.
func addConfigFlag(cmd *cobra.Command) {
	fs := cmd.Flags()
	c := &config{arbiter: cmd.Parent().Name() == "arbiter"}
	switch {
	case fs.Lookup(ConfigFlag) != nil:
	case fs.Lookup("ca") != nil:
		fs.Var(c, ConfigFlag, "configuration `file` of a client or a member")
		_ = fs.SetAnnotation(
			ConfigFlag,
			flagset.SectionAnnotation,
			fs.Lookup("ca").Annotations[flagset.SectionAnnotation],
		) // it exists
	case c.arbiter || fs.Lookup("data-dir") != nil:
		fs.Var(c, ConfigFlag, "configuration `file` of a member")
	}
}

// configOf returns an empty config if fs has none.
func configOf(fs *pflag.FlagSet) *config {
	if fs != nil && fs.Lookup(ConfigFlag) != nil {
		if c, ok := fs.Lookup(ConfigFlag).Value.(*config); ok {
			return c
		}
	}
	return &config{}
}

// applyConfig sets flags from the file in --config, unless the command line or the environment has set them.
func applyConfig(fs *pflag.FlagSet) error {
	c := configOf(fs)
	if c.name == "" {
		return nil
	}

	file, err := configfile.Read(c.name)
	if err != nil {
		return fmt.Errorf("--config %w", err)
	}
	if !file.Has("name", "listen", "data-dir", "arbiter") {
		c.clientFile = file.Path
	}

	c.file = file
	c.values = map[string]string{}
	given := func(flag string) bool { return fs.Changed(flag) && c.values[flag] == "" }
	return file.Each(func(key, value *yaml.Node) (err error) {
		flag := key.Value
		text := value.Value
		if c.clientFile != "" {
			text, err = file.ClientValue(flag, value)
		} else if flag = c.memberFlag(file, flag, given); fs.Lookup(flag) != nil {
			text, err = flagset.FileValue(file, fs.Lookup(flag), value)
			if key.Value == "listen" {
				text = localAddress(text)
			}
		}
		// In arbiter recover, --cluster-id sets the ID instead of checking it.
		if err != nil || configfile.Overridden(flag, given) || flag == clusterFlag && fs.Lookup("addr") == nil {
			return err
		}
		c.values[flag] = text
		if f := fs.Lookup(flag); f != nil && f.Annotations[NoEnvAnnotation] == nil {
			if err := f.Value.Set(text); err != nil {
				return fmt.Errorf("invalid %s %q: %s", key.Value, text, flagset.ExpectedValue(f, err))
			}
			flagset.RecordFileSource(fs, flag, file, key.Line)
		}
		return nil
	})
}

// localAddress returns the address at which this machine reaches its own listener.
func localAddress(listen string) string {
	if host, port, err := net.SplitHostPort(listen); err == nil && hostaddr.Wildcard(host) {
		return net.JoinHostPort("127.0.0.1", port)
	}
	return listen
}

// memberFlag returns the flag that a key of a member's file sets, or "". Keys are listed one by one, because
// others, such as name, mean something else outside serve.
func (c *config) memberFlag(file *configfile.File, key string, given func(flag string) bool) string {
	switch key {
	case "site", "ca", "cert", "key":
		return key
	case "advertise", "listen":
		if key == "advertise" || !file.Has("advertise") {
			return "addr"
		}
	case "data-dir", "admin-socket":
		if !given("addr") && !given("data-dir") && !given("admin-socket") { // those name another member
			return key
		}
	case "arbiter", "arbiter-id", "max-ttl":
		if c.arbiter {
			return key
		}
	}
	return ""
}
