package servecmd

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/node"
)

type gossipFlags struct{ listen, advertise cli.Address }

func (f *gossipFlags) register(fs *pflag.FlagSet, c *node.Config) {
	fs.Var(&f.listen, "gossip", "IP address and port for gossip over UDP and TCP (default: off)")
	fs.Var(&f.advertise, "gossip-advertise", "gossip address announced to other members (default: --gossip)")
	fs.StringVar(&c.GossipKeyring, "gossip-keyring", "", "`file` with the gossip keys; required on non-loopback addresses")
	fs.BoolVar(&c.GossipWAN, "gossip-wan", false, "use timeouts suited to several sites; set it on all members")
}

func (f *gossipFlags) apply(c *node.Config) {
	c.Gossip, c.GossipAdvertise = string(f.listen), string(f.advertise)
}

// gossipFlagNames replaces configuration fields with flags in validation errors.
var gossipFlagNames = strings.NewReplacer("a keyring, or", "--gossip-keyring, or", "insecure mode", "--insecure")
