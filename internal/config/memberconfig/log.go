package memberconfig

import (
	"io"
	"log/slog"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/flagset"
)

type logFlags struct{ format, level flagset.Choice }

func (l *logFlags) register(fs *pflag.FlagSet) {
	l.format = flagset.NewChoice("text", "json")
	l.level = flagset.NewChoice("debug", "info", "warn", "error")
	l.level.Value = "info"
	fs.Var(&l.format, "log-format", "format of the log on stderr")
	fs.Var(&l.level, "log-level", "minimum log level")
}

// LogHandler returns a handler with the configured format and level.
func (s *Settings) LogHandler(w io.Writer) slog.Handler {
	var level slog.Level
	// The flag accepts only valid levels.
	_ = level.UnmarshalText([]byte(s.log.level.Value))
	options := &slog.HandlerOptions{Level: level}
	if s.log.format.Value == "json" {
		return slog.NewJSONHandler(w, options)
	}
	return slog.NewTextHandler(w, options)
}
