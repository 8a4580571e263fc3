package member

import (
	"cmp"
	"log/slog"
	"os"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// An Option configures Open.
type Option func(*options)

type options struct {
	settings []setting
	log      *slog.Logger
	metrics  prometheus.Registerer
	client   []client.Option
}

type setting struct{ key, value string }

// WithStores selects the arbiter by the ID that coordd arbiter init printed, and the [URLs] of its
// stores. It sets the keys arbiter-id and arbiter.
//
// [URLs]: https://github.com/coordd/coordd/blob/main/docs/reference/stores.md
func WithStores(id string, urls ...string) Option {
	return func(o *options) {
		o.settings = append(o.settings, setting{"arbiter-id", id}, setting{"arbiter", strings.Join(urls, " ")})
	}
}

// WithEphemeral turns on the setting ephemeral: members come and go, like the replicas of a
// Deployment. See [node.Config].
func WithEphemeral() Option { return WithSetting("ephemeral", "true") }

// WithSetting sets any key of a member's file, as in WithSetting("max-ttl", "30s"). The value has the syntax of
// the key's environment variable. A relative path starts at the working directory.
func WithSetting(key, value string) Option {
	return func(o *options) { o.settings = append(o.settings, setting{key, value}) }
}

// WithLogger sets the log of the node, its client and the stores. The default is slog.Default, or standard error if
// the key log-level or log-format is set.
func WithLogger(log *slog.Logger) Option {
	return func(o *options) { o.log = log }
}

// WithMetrics registers the member's metrics with r until Close, instead of with a registry of its own. Handler
// then serves all of r's metrics, or none if r is not a prometheus.Gatherer.
func WithMetrics(r prometheus.Registerer) Option {
	return func(o *options) { o.metrics = r }
}

// WithClientOptions configures the member's client, as for client.New.
func WithClientOptions(opts ...client.Option) Option {
	return func(o *options) { o.client = append(o.client, opts...) }
}

// read combines the options, the environment and the file. It also fills in o.log.
func (o *options) read(file string) (*memberconfig.Settings, error) {
	flags := pflag.NewFlagSet("member", pflag.ContinueOnError)
	settings := memberconfig.Register(flags, flagset.Keys)

	for _, s := range o.settings {
		if err := memberconfig.Set(flags, s.key, s.value); err != nil {
			return nil, errs.Errorf(leases.ErrInvalid, "%v", err)
		}
	}

	flags.VisitAll(func(f *pflag.Flag) {
		_ = flags.SetAnnotation(f.Name, flagset.EnvAnnotation, []string{configfile.EnvName(f.Name)}) // f exists
	})
	if err := flagset.ApplyEnv(flags); err != nil {
		return nil, errs.Errorf(leases.ErrInvalid, "%v", err)
	}

	file = cmp.Or(file, os.Getenv("COORDD_CONFIG"))
	if file != "" {
		if err := memberconfig.ApplyFile(flags, file); err != nil {
			return nil, err
		}
	}

	if settings.Drills || settings.Rejoin {
		return nil, errs.Errorf(leases.ErrInvalid, "enable-drills and rejoin work only in coordd serve; remove them")
	}

	logConfigured := flags.Changed("log-level") || flags.Changed("log-format")
	if o.log == nil && logConfigured {
		o.log = slog.New(settings.LogHandler(os.Stderr))
	}

	o.log = cmp.Or(o.log, slog.Default())

	return settings, nil
}
