package main

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/node"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// gossipFlags say whether and where a member gossips.
type gossipFlags struct{ listen, advertise address }

func (f *gossipFlags) register(fs *pflag.FlagSet, c *node.Config) {
	fs.Var(&f.listen, "gossip", "IP address and port, UDP and TCP, for hints among the members (default: none)")
	fs.Var(&f.advertise, "gossip-advertise", "the address of --gossip that the others are told (default: --gossip)")
	fs.StringVar(&c.GossipKeyring, "gossip-keyring", "", "`file` with the keys that encrypt the gossip, the same on all members; beyond loopback it is required")
	fs.BoolVar(&c.GossipWAN, "gossip-wan", false, "longer times for the gossip of members in more than one site; the same on all members")
}

func (f *gossipFlags) apply(c *node.Config) {
	c.Gossip, c.GossipAdvertise = string(f.listen), string(f.advertise)
}

// inGossipFlags says what is wrong with the gossip's fields in words of the command line.
var inGossipFlags = strings.NewReplacer("a keyring, or", "--gossip-keyring, or", "Insecure said aloud", "--insecure", "a keyring anybody", "one anybody")

func newGossip() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "gossip",
		Short: "Change the keys that a member's gossip is encrypted with",
		Long: `What the members of coordd serve --gossip tell each other is encrypted with keys that
all of them have. These commands change them while the members run.`,
		Example: `  coordd gossip key list --data-dir /var/lib/coordd`,
	}
	return group(cmd, newGossipKey())
}

func newGossipKey() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "key",
		Short: "List or change the keys of one member's gossip",
		Long: `A member of coordd serve --gossip reads what is encrypted with any of its keys, and
writes with the first. These commands change one member's, at once and in the file of
its --gossip-keyring; that member runs on this machine. For a change of the key, take
each step on every member before the next begins anywhere:

  1. coordd gossip key add FILE            everybody can read the new key
  2. coordd gossip key use FINGERPRINT     everybody writes with it
  3. coordd gossip key remove FINGERPRINT  nobody reads the old one any more

coordd gossip key list tells the fingerprints; they are the same on all members.`,
		Example: `  coordd gossip key list --data-dir /var/lib/coordd
  coordd gossip key add new.key --data-dir /var/lib/coordd`,
	}
	return group(cmd,
		newKeyChange(keyChange{
			use: "add FILE", short: "Let a member read what is encrypted with a new key",
			long: `Reads a key of 16, 24 or 32 bytes in base64 from FILE, or from standard input where
FILE is -, and gives it to the member. All members have to have it before one uses it.`,
			example: `  head -c 32 /dev/urandom | base64 > new.key
  coordd gossip key add new.key --data-dir /var/lib/coordd`,
			request: func(in io.Reader, file string) (*adminv1.GossipKeysRequest, error) {
				key, err := readKey(in, file)
				return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Add{Add: key}}, err
			},
		}),
		newKeyChange(keyChange{
			use: "use FINGERPRINT", short: "Let a member write with another of its keys",
			long:    `The key has to be among those of every member: one without it hears nothing any more.`,
			example: `  coordd gossip key use 0123456789abcdef --data-dir /var/lib/coordd`,
			request: func(_ io.Reader, name string) (*adminv1.GossipKeysRequest, error) {
				return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Use{Use: name}}, nil
			},
		}),
		newKeyChange(keyChange{
			use: "remove FINGERPRINT", short: "Let a member read no more what is encrypted with an old key",
			long:    `The key must be in use on no member. The one that this member writes with is refused.`,
			example: `  coordd gossip key remove 0123456789abcdef --data-dir /var/lib/coordd`,
			request: func(_ io.Reader, name string) (*adminv1.GossipKeysRequest, error) {
				return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Remove{Remove: name}}, nil
			},
		}),
		newKeyChange(keyChange{
			use: "list", short: "List the keys of a member by their fingerprints",
			long:    `The first is the one that it writes with.`,
			example: `  coordd gossip key list --data-dir /var/lib/coordd`,
			request: func(io.Reader, string) (*adminv1.GossipKeysRequest, error) { return &adminv1.GossipKeysRequest{}, nil },
		}),
	)
}

// keyChange is what the commands below gossip key differ in.
type keyChange struct {
	use, short, long, example string
	// request makes one of the argument, if there is one.
	request func(in io.Reader, arg string) (*adminv1.GossipKeysRequest, error)
}

func newKeyChange(k keyChange) *cobra.Command {
	var (
		op  operation
		out output
	)
	args := cobra.NoArgs
	if strings.Contains(k.use, " ") {
		args = cobra.ExactArgs(1)
	}
	cmd := &cobra.Command{
		Use: k.use, Short: k.short, Example: k.example, Args: args,
		Long: k.long + `

It speaks to a member on this machine over the socket in its data folder, which only
that member's user and root may open.

With -o json the field is keys, the fingerprints; the first is written with.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			req, err := k.request(cmd.InOrStdin(), strings.Join(args, ""))
			if err != nil {
				return err
			}
			var view keysView
			err = op.run(cmd.Context(), func(ctx context.Context, c adminv1.AdminClient) error {
				resp, err := c.GossipKeys(ctx, req)
				view.Keys = resp.GetKeys()
				return err
			})
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), view)
		},
	}
	op.register(cmd.Flags(), operationTimeout)
	out.register(cmd)
	return cmd
}

type keysView struct {
	Keys []string `json:"keys"`
}

func (v keysView) writeText(w io.Writer) {
	for i, key := range v.Keys {
		note := ""
		if i == 0 {
			note = "  in use"
		}
		fmt.Fprintf(w, "%s%s\n", key, note)
	}
}

// readKey reads a key in base64 from a file, or from in where that is -. The member looks
// at its length.
func readKey(in io.Reader, file string) ([]byte, error) {
	const most = 1 << 10
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return nil, usagef("key file %s: %w", file, withoutPath(err))
		}
		defer f.Close()
		in = f
	}
	text, err := io.ReadAll(io.LimitReader(in, most))
	if err != nil {
		return nil, fmt.Errorf("key file %s: %w", file, err)
	}
	key, err := base64.StdEncoding.Strict().DecodeString(strings.TrimSpace(string(text)))
	if err != nil || len(key) == 0 {
		return nil, usagef("key file %s: %w", file, errors.New("want one key of 16, 24 or 32 bytes in base64"))
	}
	return key, nil
}
