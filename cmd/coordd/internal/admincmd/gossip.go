package admincmd

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

// NewGossip returns the gossip command.
func NewGossip() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "gossip",
		Short:   "Manage gossip encryption keys",
		Long:    `Members encrypt gossip with shared keys. You can rotate them without a restart.`,
		Example: `  coordd gossip key list --data-dir /var/lib/coordd`,
	}
	return cli.Group(cmd, newGossipKey())
}

func newGossipKey() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "key",
		Short: "List or rotate a member's gossip keys",
		Long: `A member encrypts with its primary key and decrypts with any of its keys. These
commands update the local member and its --gossip-keyring file. To rotate a key,
finish each step on all members before you start the next:

  1. coordd gossip key add FILE
  2. coordd gossip key use NEW_FINGERPRINT
  3. coordd gossip key remove OLD_FINGERPRINT`,
		Example: `  coordd gossip key list --data-dir /var/lib/coordd
  coordd gossip key add new.key --data-dir /var/lib/coordd`,
	}
	return cli.Group(cmd,
		newKeyChange(keyChange{
			use: "add FILE", short: "Add a key",
			long: `Adds a base64 key of 16, 24 or 32 bytes from FILE (- for standard input).`,
			example: `  head -c 32 /dev/urandom | base64 > new.key
  coordd gossip key add new.key --data-dir /var/lib/coordd`,
			request: func(in io.Reader, file string) (*adminv1.GossipKeysRequest, error) {
				key, err := readKey(in, file)
				return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Add{Add: key}}, err
			},
		}),
		newKeyChange(keyChange{
			use: "use FINGERPRINT", short: "Make a key the primary key",
			long:    `Encrypts with this key from now on. Add it to every member first.`,
			example: `  coordd gossip key use 0123456789abcdef --data-dir /var/lib/coordd`,
			request: func(_ io.Reader, name string) (*adminv1.GossipKeysRequest, error) {
				return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Use{Use: name}}, nil
			},
		}),
		newKeyChange(keyChange{
			use: "remove FINGERPRINT", short: "Remove a key",
			long:    `Removes a key. No member may still use it as its primary key.`,
			example: `  coordd gossip key remove 0123456789abcdef --data-dir /var/lib/coordd`,
			request: func(_ io.Reader, name string) (*adminv1.GossipKeysRequest, error) {
				return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Remove{Remove: name}}, nil
			},
		}),
		newKeyChange(keyChange{
			use: "list", short: "List the key fingerprints",
			long:    `Lists the fingerprints of the member's keys, primary key first.`,
			example: `  coordd gossip key list --data-dir /var/lib/coordd`,
			request: func(io.Reader, string) (*adminv1.GossipKeysRequest, error) {
				return &adminv1.GossipKeysRequest{}, nil
			},
		}),
	)
}

// keyChange describes one subcommand of gossip key.
type keyChange struct {
	use, short, long, example string
	// request builds the request. arg is empty if the command takes no argument.
	request func(in io.Reader, arg string) (*adminv1.GossipKeysRequest, error)
}

func newKeyChange(k keyChange) *cobra.Command {
	var op adminCall
	args := cobra.NoArgs
	if strings.Contains(k.use, " ") {
		args = cobra.ExactArgs(1)
	}
	cmd := &cobra.Command{
		Use: k.use, Short: k.short, Example: k.example, Args: args,
		Long: k.long,
		RunE: func(cmd *cobra.Command, args []string) error {
			req, err := k.request(cmd.InOrStdin(), strings.Join(args, ""))
			if err != nil {
				return err
			}
			op.OneMember = true
			return op.print(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.GossipKeys(ctx, req)
				return KeysView{Keys: resp.GetKeys()}, err
			})
		},
	}
	return op.register(cmd, cli.AdminTimeout)
}

type KeysView struct {
	Keys []string `json:"keys"`
}

func (v KeysView) WriteText(w io.Writer) {
	for i, key := range v.Keys {
		note := ""
		if i == 0 {
			note = "  in use"
		}
		fmt.Fprintf(w, "%s%s\n", key, note)
	}
}

// readKey reads a base64 key from file, or from in if file is "-". The member checks its length.
func readKey(in io.Reader, file string) ([]byte, error) {
	const limit = 1 << 10
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return nil, cli.Usagef("key file %s: %w", file, cli.WithoutPath(err))
		}
		defer f.Close()
		in = f
	}
	text, err := io.ReadAll(io.LimitReader(in, limit))
	if err != nil {
		return nil, fmt.Errorf("key file %s: %w", file, err)
	}
	key, err := base64.StdEncoding.Strict().DecodeString(strings.TrimSpace(string(text)))
	if err != nil || len(key) == 0 {
		return nil, cli.Usagef("key file %s: want one key of 16, 24 or 32 bytes in base64", file)
	}
	return key, nil
}
