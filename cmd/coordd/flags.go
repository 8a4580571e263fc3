package main

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// envAnnotation holds the name of a flag's environment variable.
const envAnnotation = "env"

// sourceAnnotation records the variable or file that set a flag.
const sourceAnnotation = "from"

// commandLineOnly lists the flags that override a safety check. They have no environment variable,
// so that they cannot be set by accident.
var commandLineOnly = []string{"yes", "now", "force", "holders-stopped"}

// bindEnv assigns each flag an environment variable, unless it has one. The flag's help names the
// variable if it does not follow the usual pattern.
func bindEnv(fs *pflag.FlagSet) {
	fs.VisitAll(func(f *pflag.Flag) {
		if slices.Contains(commandLineOnly, f.Name) {
			return
		}
		shared := f.Annotations[envAnnotation] != nil
		if !shared {
			_ = fs.SetAnnotation(f.Name, envAnnotation, []string{envName(f.Name)}) // f exists
		}
		if shared || f.Name == "token" {
			f.Usage += " [" + f.Annotations[envAnnotation][0] + "]"
		}
	})
}

// envName returns a flag's environment variable. --token uses the one that coordd run exports.
func envName(flag string) string {
	if flag == "token" {
		flag = "fencing-token"
	}
	return "COORDD_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// applyEnv sets flags from non-empty environment variables, unless the command line has set them.
func applyEnv(fs *pflag.FlagSet) error {
	var problems []error
	fs.VisitAll(func(f *pflag.Flag) {
		env := f.Annotations[envAnnotation]
		if len(env) == 0 || f.Changed {
			return
		}
		value := os.Getenv(env[0])
		if value == "" {
			return
		}
		if err := f.Value.Set(value); err != nil {
			problems = append(problems, fmt.Errorf("invalid environment variable %s=%q: %s", env[0], value, expectedValue(f, err)))
			return
		}
		f.Changed = true
		f.Annotations[sourceAnnotation] = env
	})
	return errors.Join(problems...)
}

// withSource appends the source of each flag in err that came from the environment or a file. The
// user may not know that it was set.
func withSource(fs *pflag.FlagSet, err error) error {
	named := strings.FieldsFunc(err.Error(), func(r rune) bool { return r != '-' && (r < 'a' || r > 'z') })
	var from []string
	fs.VisitAll(func(f *pflag.Flag) {
		if source := f.Annotations[sourceAnnotation]; len(source) > 0 && slices.Contains(named, "--"+f.Name) {
			from = append(from, fmt.Sprintf("--%s is from %s", f.Name, source[0]))
		}
	})
	if len(from) == 0 {
		return err
	}
	return fmt.Errorf("%w (%s)", err, strings.Join(from, ", "))
}

// expectedValue describes the values that f accepts. It replaces pflag's errors, which mention Go
// functions.
func expectedValue(f *pflag.Flag, err error) string {
	switch kind := f.Value.Type(); {
	case kind == "duration":
		return "want a duration such as 500ms, 15s or 2m"
	case kind == "bool":
		return "want true or false"
	case (kind == "int" || kind == "uint32" || kind == "uint64") && errors.Is(err, strconv.ErrRange):
		return "number is out of range"
	case kind == "int":
		return "want an integer"
	case kind == "uint32" || kind == "uint64":
		return "want a non-negative integer"
	}
	return err.Error()
}

// address is a host:port flag value.
type address string

func (a *address) String() string { return string(*a) }
func (a *address) Type() string   { return "host:port" }

func (a *address) Set(s string) error {
	if _, _, err := splitAddress(s); err != nil {
		return err
	}
	*a = address(s)
	return nil
}

// addresses is a flag value with comma-separated addresses to dial. Repeating the flag replaces the
// list.
type addresses []string

func (a *addresses) String() string { return strings.Join(*a, ",") }
func (a *addresses) Type() string   { return "host:port,..." }

func (a *addresses) Set(s string) error {
	var list addresses
	for field := range strings.SplitSeq(s, ",") {
		field = strings.TrimSpace(field)
		host, port, err := splitAddress(field)
		if err == nil && (host == "" || port == 0) {
			err = errAddress
		}
		switch {
		case err != nil && field != s: // name the invalid list element
			return fmt.Errorf("%q: %w", field, err)
		case err != nil:
			return err
		}
		list = append(list, field)
	}
	*a = list
	return nil
}

var errAddress = errors.New("want host:port, such as 10.0.0.1:7420, with a port from 1 to 65535")

func splitAddress(s string) (host string, port uint64, err error) {
	host, text, err := net.SplitHostPort(s)
	if err == nil {
		port, err = strconv.ParseUint(text, 10, 16)
	}
	if err != nil {
		return "", 0, errAddress
	}
	return host, port, nil
}

// choice is a flag value restricted to a fixed set of words.
type choice struct {
	value   string
	options []string
}

func newChoice(options ...string) choice { return choice{value: options[0], options: options} }

func (c *choice) String() string { return c.value }
func (c *choice) Type() string   { return strings.Join(c.options, "|") }

func (c *choice) Set(s string) error {
	if !slices.Contains(c.options, s) {
		return fmt.Errorf("want %s", strings.Join(c.options, " or "))
	}
	c.value = s
	return nil
}

// idFlag is a session or attempt ID. Zero means unset.
type idFlag leases.ID

func (i *idFlag) Type() string { return "id" }

func (i *idFlag) String() string {
	if leases.ID(*i).IsZero() {
		return ""
	}
	return leases.ID(*i).String()
}

func (i *idFlag) Set(s string) error {
	id, err := leases.ParseID(s)
	if err != nil || id.IsZero() {
		return errors.New("want 32 hexadecimal digits that are not all zero")
	}
	*i = idFlag(id)
	return nil
}

// tokenFlag is a fencing token. Zero means unset.
type tokenFlag tokens.Token

func (t *tokenFlag) Type() string { return "token" }

func (t *tokenFlag) String() string {
	if *t == 0 {
		return ""
	}
	return tokens.Token(*t).String()
}

func (t *tokenFlag) Set(s string) error {
	token, err := tokens.Parse(s)
	if err != nil {
		return fmt.Errorf("want a decimal number from 1 to %d", uint64(tokens.Max))
	}
	*t = tokenFlag(token)
	return nil
}

// positionFlag is a position in the lease history. Zero means unset.
type positionFlag leases.Position

func (p *positionFlag) Type() string { return "epoch/revision" }

func (p *positionFlag) String() string {
	if *p == (positionFlag{}) {
		return ""
	}
	return leases.Position(*p).String()
}

func (p *positionFlag) Set(s string) error {
	first, second, _ := strings.Cut(s, "/")
	epoch, err1 := strconv.ParseUint(first, 10, 32)
	revision, err2 := strconv.ParseUint(second, 10, 64)
	if err1 != nil || err2 != nil || epoch == 0 {
		return errors.New("want EPOCH/REVISION from lease list or lease watch, such as 1/1234")
	}
	*p = positionFlag{Epoch: uint32(epoch), Revision: revision}
	return nil
}
