package memberconfig

import (
	"errors"
	"strings"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// Validate is config.Validate with an error that names flags or keys. It matches leases.ErrInvalid.
func Validate(config *node.Config, style flagset.Style) error {
	err := config.Validate()

	joined, ok := err.(interface{ Unwrap() []error })
	if !ok {
		return err
	}

	var problems []string
	for _, problem := range joined.Unwrap() {
		problems = append(problems, Explain(problem, style).Error())
	}

	return style.Errorf("%s", strings.Join(problems, "; "))
}

// Explain makes an error of package node name flags or keys. For a missing setting, it adds the variable.
func Explain(err error, style flagset.Style) error {
	err = style.Rename(err)

	invalid, ok := errors.AsType[*leases.InvalidError](err)
	if !ok || invalid.Value != "" {
		return err
	}

	variable := configfile.EnvName(flagset.Keys.Text(invalid.Field))

	return style.Errorf("%s (or %s) is required: want %s", invalid.Field, variable, invalid.Want)
}

// RejectZeros rejects a number or duration that was set to zero, because node.Config would silently
// replace it with the default.
func RejectZeros(fs *pflag.FlagSet, style flagset.Style) (err error) {
	fs.VisitAll(func(f *pflag.Flag) {
		if value := f.Value.String(); f.Value.Type() != "string" && value != f.DefValue &&
			(value == "0" || value == "0s") {
			err = style.Errorf("invalid --%s 0: want more than 0 (the default is %s)", f.Name, f.DefValue)
		}
	})
	return err
}
