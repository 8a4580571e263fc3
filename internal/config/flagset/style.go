package flagset

import (
	"errors"
	"regexp"
	"strings"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// Style says how messages name a setting.
type Style int

const (
	Flags Style = iota // as on the command line: --max-ttl
	Keys               // as in a file: max-ttl
)

// Text converts a text that names flags. It must not contain the user's input.
func (s Style) Text(text string) string {
	if s == Keys {
		return strings.ReplaceAll(text, "--", "")
	}

	return text
}

// Errorf returns an error that matches leases.ErrInvalid. It converts format with Text.
func (s Style) Errorf(format string, args ...any) error {
	return errs.Errorf(leases.ErrInvalid, s.Text(format), args...)
}

var (
	// fieldName matches a field of node.Config or setup.Settings, as their errors name it.
	fieldName = regexp.MustCompile(`\b(Config|Settings)(\.[A-Z]\w*)+`)
	wordStart = regexp.MustCompile(`([a-z])([A-Z])`)
)

// irregularKeys lists the fields whose key is not their own name in lower case, with hyphens.
var irregularKeys = map[string]string{
	"Config.Checkpoints.Lease":    "checkpoint-lease-bytes",
	"Config.Checkpoints.Siblings": "checkpoint-siblings",
	"Config.Checkpoints.Total":    "checkpoint-total-bytes",
	"Config.Checkpoints.Value":    "checkpoint-value-bytes",
	"Config.DomainSites":          "domain-site",
	"Config.InMemory":             "memory",
	"Config.Journal.Age":          "topic-age",
	"Config.Journal.Bytes":        "topic-bytes",
	"Config.Journal.Messages":     "topic-messages",
	"Config.MaxTopicBytes":        "topic-total-bytes",
	"Config.MetricsListen":        "metrics",
	"Config.TLS":                  "cert",
	"Config.Topics.Age":           "topic-age",
	"Config.Topics.Bytes":         "topic-bytes",
	"Config.Topics.Messages":      "topic-messages",
	"Settings.Lease":              "authority-lease",
	"Settings.Shards.Bytes":       "shard-bytes",
	"Settings.Shards.Count":       "shards",
}

// Rename returns the first *leases.InvalidError in err, with flags or keys in place of the fields of node.Config
// and setup.Settings. It returns err itself if that is not about such a field.
func (s Style) Rename(err error) error {
	invalid, ok := errors.AsType[*leases.InvalidError](err)
	if !ok || !fieldName.MatchString(invalid.Field) {
		return err
	}

	want := strings.ReplaceAll(invalid.Want, "Config.TLS", s.Text("--cert, --key and --ca"))
	want = fieldName.ReplaceAllStringFunc(want, s.nameOf)

	return &leases.InvalidError{Field: s.nameOf(invalid.Field), Value: invalid.Value, Want: want}
}

func (s Style) nameOf(field string) string {
	key, ok := irregularKeys[field]
	if !ok {
		_, name, _ := strings.Cut(field, ".")
		key = strings.ToLower(wordStart.ReplaceAllString(name, "$1-$2"))
	}

	return s.Text("--" + key)
}
