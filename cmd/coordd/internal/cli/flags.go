package cli

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/config/configfile"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// NoEnvAnnotation marks a flag that no variable or --config sets, because its name means something else there.
const NoEnvAnnotation = "no-env"

// FromEnvOrFile reports whether an environment variable or --config set f.
func FromEnvOrFile(f *pflag.Flag) bool { return len(f.Annotations[flagset.SourceAnnotation]) > 0 }

// commandLineOnly lists the flags that override a safety check. They have no environment variable,
// so that they cannot be set by accident.
var commandLineOnly = []string{"yes", "now", "force", "holders-stopped"}

// BindEnv assigns each flag an environment variable, unless it has one. The flag's help names the
// variable if it does not follow the usual pattern.
func BindEnv(fs *pflag.FlagSet) {
	fs.VisitAll(func(f *pflag.Flag) {
		if slices.Contains(commandLineOnly, f.Name) || f.Annotations[NoEnvAnnotation] != nil {
			return
		}
		shared := f.Annotations[flagset.EnvAnnotation] != nil
		if !shared {
			_ = fs.SetAnnotation(f.Name, flagset.EnvAnnotation, []string{EnvName(f.Name)}) // f exists
		}
		if shared || f.Name == "token" {
			f.Usage += " [" + f.Annotations[flagset.EnvAnnotation][0] + "]"
		}
	})
}

// EnvName returns a flag's environment variable. --token uses the one that coordd run exports.
func EnvName(flag string) string {
	if flag == "token" {
		flag = "fencing-token"
	}
	return configfile.EnvName(flag)
}

// withSource appends the source of each flag in err that came from the environment or a file. The
// user may not know that it was set.
func withSource(fs *pflag.FlagSet, err error) error {
	named := strings.FieldsFunc(err.Error(), func(r rune) bool { return r != '-' && (r < 'a' || r > 'z') })
	var from []string
	fs.VisitAll(func(f *pflag.Flag) {
		if source := f.Annotations[flagset.SourceAnnotation]; len(source) > 0 && slices.Contains(named, "--"+f.Name) {
			from = append(from, fmt.Sprintf("--%s is from %s", f.Name, source[0]))
		}
	})
	if len(from) == 0 {
		return err
	}
	return fmt.Errorf("%w (%s)", err, strings.Join(from, ", "))
}

// IDFlag is the ID of a cluster, session or attempt, or a proof. Zero means unset.
type IDFlag leases.ID

func (i *IDFlag) Type() string { return "id" }

func (i *IDFlag) String() string {
	if leases.ID(*i).IsZero() {
		return ""
	}
	return leases.ID(*i).String()
}

func (i *IDFlag) Set(s string) error {
	id, err := leases.ParseID(s)
	if err != nil || id.IsZero() {
		return errors.New("want 32 hexadecimal digits that are not all zero")
	}
	*i = IDFlag(id)
	return nil
}

// TokenFlag is a fencing token. Zero means unset.
type TokenFlag tokens.Token

func (t *TokenFlag) Type() string { return "token" }

func (t *TokenFlag) String() string {
	if *t == 0 {
		return ""
	}
	return tokens.Token(*t).String()
}

func (t *TokenFlag) Set(s string) error {
	token, err := tokens.Parse(s)
	if err != nil {
		return fmt.Errorf("want a decimal number from 1 to %d", uint64(tokens.Max))
	}
	*t = TokenFlag(token)
	return nil
}

// PositionFlag is a position in the lease history. Zero means unset.
type PositionFlag leases.Position

func (p *PositionFlag) Type() string { return "epoch/revision" }

func (p *PositionFlag) String() string {
	if *p == (PositionFlag{}) {
		return ""
	}
	return leases.Position(*p).String()
}

func (p *PositionFlag) Set(s string) error {
	first, second, _ := strings.Cut(s, "/")
	epoch, err1 := strconv.ParseUint(first, 10, 32)
	revision, err2 := strconv.ParseUint(second, 10, 64)
	if err1 != nil || err2 != nil || epoch == 0 {
		return errors.New("want EPOCH/REVISION from lease list or lease watch, such as 1/1234")
	}
	*p = PositionFlag{Epoch: uint32(epoch), Revision: revision}
	return nil
}

// KeyFlag selects one of a lease's checkpoints.
type KeyFlag string

func (k *KeyFlag) Register(fs *pflag.FlagSet) {
	fs.StringVar((*string)(k), "name", client.DefaultCheckpoint, "checkpoint `name` within the lease")
}

// Key returns the validated key of the selected checkpoint.
func (k KeyFlag) Key(lease string) (checkpoints.Key, error) {
	key := checkpoints.Key{Lease: lease, Name: string(k)}
	return key, checkpoints.ValidateKey(key)
}

// ConfirmFlag selects the members that must store a write before it is acknowledged.
type ConfirmFlag struct{ flagset.Choice }

func (c *ConfirmFlag) Register(fs *pflag.FlagSet) {
	c.Choice = flagset.NewChoice(peers.Auto.String(), peers.TwoSites.String(), peers.Local.String(), peers.All.String())
	fs.Var(&c.Choice, "confirm", "members that must store the write")
}

func (c *ConfirmFlag) Confirmation() peers.Confirmation {
	confirmation, _ := peers.ParseConfirmation(c.Value) // Set has validated it
	return confirmation
}

// OptionalArg returns the first argument, or "" if there is none.
func OptionalArg(args []string) string {
	if len(args) == 0 {
		return ""
	}
	return args[0]
}

// WaitFlag is a flag value that is a duration or "forever".
type WaitFlag time.Duration

func (w *WaitFlag) Type() string { return "duration|forever" }

func (w *WaitFlag) String() string {
	if *w == WaitFlag(leases.Forever) {
		return "forever"
	}
	return time.Duration(*w).String()
}

func (w *WaitFlag) Set(s string) error {
	if s == "forever" {
		*w = WaitFlag(leases.Forever)
		return nil
	}
	d, err := time.ParseDuration(s)
	if err != nil || d < 0 {
		return errors.New("want a duration such as 30s, 0 for no wait, or forever")
	}
	*w = WaitFlag(d)
	return nil
}
