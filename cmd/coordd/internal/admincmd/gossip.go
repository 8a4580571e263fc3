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
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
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
		keyCommand(&cobra.Command{
			Use: "add FILE", Short: "Add a key", Args: cobra.ExactArgs(1),
			Long: `Adds a base64 key of 16, 24 or 32 bytes from FILE (- for standard input).`,
			Example: `  head -c 32 /dev/urandom | base64 > new.key
  coordd gossip key add new.key --data-dir /var/lib/coordd`,
		}, func(in io.Reader, file string) (*adminv1.GossipKeysRequest, error) {
			key, err := readKey(in, file)
			return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Add{Add: key}}, err
		}),
		keyCommand(&cobra.Command{
			Use: "use FINGERPRINT", Short: "Make a key the primary key", Args: cobra.ExactArgs(1),
			Long:    `Encrypts with this key from now on. Add it to every member first.`,
			Example: `  coordd gossip key use 0123456789abcdef --data-dir /var/lib/coordd`,
		}, func(_ io.Reader, name string) (*adminv1.GossipKeysRequest, error) {
			return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Use{Use: name}}, nil
		}),
		keyCommand(&cobra.Command{
			Use: "remove FINGERPRINT", Short: "Remove a key", Args: cobra.ExactArgs(1),
			Long:    `Removes a key. No member may still use it as its primary key.`,
			Example: `  coordd gossip key remove 0123456789abcdef --data-dir /var/lib/coordd`,
		}, func(_ io.Reader, name string) (*adminv1.GossipKeysRequest, error) {
			return &adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Remove{Remove: name}}, nil
		}),
		keyCommand(&cobra.Command{
			Use: "list", Short: "List the key fingerprints", Args: cobra.NoArgs,
			Long:    `Lists the fingerprints of the member's keys, primary key first.`,
			Example: `  coordd gossip key list --data-dir /var/lib/coordd`,
		}, func(io.Reader, string) (*adminv1.GossipKeysRequest, error) {
			return &adminv1.GossipKeysRequest{}, nil
		}),
	)
}

// keyRequest builds the request of a gossip key command. arg is empty if the command takes no argument.
type keyRequest func(in io.Reader, arg string) (*adminv1.GossipKeysRequest, error)

// keyCommand adds the admin flags to cmd, and makes it send the request to one member.
func keyCommand(cmd *cobra.Command, request keyRequest) *cobra.Command {
	var op cli.AdminCall
	op.OneMember = true
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req, err := request(cmd.InOrStdin(), cli.OptionalArg(args))
		if err != nil {
			return err
		}
		return op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
			resp, err := c.GossipKeys(ctx, req)
			return KeysView{Keys: resp.GetKeys()}, err
		})
	}
	return op.Register(cmd, cli.AdminTimeout)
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
