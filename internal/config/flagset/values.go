package flagset

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// ExpectedValue describes the values that f accepts. It replaces pflag's errors, which mention Go
// functions.
func ExpectedValue(f *pflag.Flag, err error) string {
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

// Address is a host:port flag value.
type Address string

func (a *Address) String() string { return string(*a) }

func (a *Address) Type() string { return "host:port" }

func (a *Address) Set(s string) error {
	if _, _, err := SplitAddress(s); err != nil {
		return err
	}
	*a = Address(s)
	return nil
}

// Addresses is a flag value with comma-separated addresses to dial. Repeating the flag replaces the
// list.
type Addresses []string

func (a *Addresses) String() string { return strings.Join(*a, ",") }

func (a *Addresses) Type() string { return "host:port,..." }

func (a *Addresses) Set(s string) error {
	var list Addresses
	for field := range strings.SplitSeq(s, ",") {
		field = strings.TrimSpace(field)
		host, port, err := SplitAddress(field)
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

// SplitAddress parses host:port. It allows an empty host and port 0.
func SplitAddress(s string) (host string, port uint64, err error) {
	host, text, err := net.SplitHostPort(s)
	if err == nil {
		port, err = strconv.ParseUint(text, 10, 16)
	}
	if err != nil {
		return "", 0, errAddress
	}
	return host, port, nil
}

// Choice is a flag value restricted to a fixed set of words.
type Choice struct {
	Value   string
	Options []string
}

// NewChoice returns a Choice whose default is the first option.
func NewChoice(options ...string) Choice { return Choice{Value: options[0], Options: options} }

func (c *Choice) String() string { return c.Value }

func (c *Choice) Type() string { return strings.Join(c.Options, "|") }

func (c *Choice) Set(s string) error {
	if !slices.Contains(c.Options, s) {
		return fmt.Errorf("want %s", strings.Join(c.Options, " or "))
	}
	c.Value = s
	return nil
}
