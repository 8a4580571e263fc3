package statecmd

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// NewTopic returns the topic command.
func NewTopic() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "topic COMMAND",
		Short: "Publish and read messages",
		Long: `A topic is a stream of messages of up to 64 KiB, delivered in causal order. It
works without a quorum. Readers save their own position and can resume at any node.`,
		Example: `  echo 'batch 7 is closed' | coordd topic publish stock
  coordd topic tail stock --follow
  coordd topic list`,
		DisableFlagsInUseLine: true,
	}, newTopicPublish(), newTopicTail(), newTopicList())
}

// topicPositionFlag is a position in a topic.
type topicPositionFlag vclock.Context

func (p *topicPositionFlag) Type() string { return "position" }

func (p *topicPositionFlag) String() string { return vclock.Context(*p).String() }

func (p *topicPositionFlag) Set(s string) error {
	c, err := vclock.ParseContext(s, topics.MaxContext)
	if err != nil {
		return errors.New("want a position from coordd topic publish or coordd topic tail -o json")
	}
	*p = topicPositionFlag(c)
	return nil
}

func newTopicPublish() *cobra.Command {
	var (
		op      cli.ClientCall
		after   topicPositionFlag
		confirm cli.ConfirmFlag
	)

	cmd := &cobra.Command{
		Use:   "publish TOPIC [FILE]",
		Short: "Publish a message",
		Long: `Publishes FILE, or standard input, as one message and prints its ID and position.
To keep two messages in order, pass the first one's position as --after.`,
		Example: `  echo 'batch 7 is closed' | coordd topic publish stock
  at=$(coordd topic publish stock first.json -o json | jq -r .position)
  coordd topic publish stock second.json --after "$at"`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := topics.ValidateTopic(args[0]); err != nil {
				return err
			}
			payload, err := readInput(cmd.InOrStdin(), args[1:], topics.MaxPayload)
			if err != nil {
				return err
			}
			p := topics.Publish{Topic: args[0], Payload: payload, After: vclock.Context(after)}
			rand.Read(p.ID.Publisher[:])
			p.ID.Count = 1 // the ID makes retries idempotent
			r, err := publish(cmd.Context(), &op.ClientFlags, p, confirm.Confirmation())
			if r.Dot.IsZero() {
				return err
			}
			view := PublishedView{
				Topic: p.Topic, ID: r.Dot.String(), Position: r.Context.String(), Confirmed: r.Confirmed.String(),
				Missing: append([]string{}, r.Missing...),
			}
			return errors.Join(op.Print(cmd.OutOrStdout(), view), err)
		},
		ValidArgsFunction: cli.CompletePublish,
	}

	cmd.Flags().Var(&after, "after", "deliver the message only after this position")
	confirm.Register(cmd.Flags())
	return op.Register(cmd)
}

// publish retries until the message is confirmed or --timeout elapses. If it returns both a receipt
// and an error, the message is stored but not confirmed.
func publish(
	ctx context.Context, conn *cli.ClientFlags, p topics.Publish, confirm peers.Confirmation,
) (r peers.Receipt, err error) {
	err = conn.Call(ctx, func(ctx context.Context, c *transport.Conn) (err error) {
		got, err := c.Topics().Publish(ctx, p, confirm)
		if stored, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
			got = stored.Receipt
		}
		if !got.Dot.IsZero() {
			r = got
		}
		return err
	})
	return r, err
}

type PublishedView struct {
	Topic     string   `json:"topic"`
	ID        string   `json:"id"`
	Position  string   `json:"position"`
	Confirmed string   `json:"confirmed"`
	Missing   []string `json:"missing"`
}

func (v PublishedView) WriteText(w io.Writer) { cli.WriteFields(w, "id", v.ID, "position", v.Position) }

func newTopicTail() *cobra.Command {
	var (
		op     cli.ClientCall
		from   topicPositionFlag
		follow bool
	)

	cmd := &cobra.Command{
		Use:   "tail TOPIC",
		Short: "Print the messages of a topic",
		Long: `Prints the retained messages of TOPIC in causal order. Text output is the raw
payload. JSON output includes the position to resume from.`,
		Example: `  coordd topic tail stock
  coordd topic tail stock --follow -o json | jq -r '.payload | @base64d'
  coordd topic tail stock --from "$(cat position)" --follow -o json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := topics.ValidateTopic(args[0]); err != nil && args[0] != topics.Journal {
				return err
			}
			c, err := op.Dial()
			if err != nil {
				return err
			}
			defer c.Close()
			s := subscriber{
				topic: args[0], at: vclock.Context(from), follow: follow, timeout: op.Timeout,
				stderr: cmd.ErrOrStderr(),
			}
			print := cli.PrintLines[MessageView](cmd.OutOrStdout(), op.JSON())
			return s.run(cmd.Context(), c, func(e topics.Event) error {
				if e.Lost() && !op.JSON() {
					fmt.Fprintf(cmd.ErrOrStderr(),
						"coordd: the cluster lost %d messages that were already read, and possibly later ones\n",
						e.Missed.Count())
					return nil
				}
				if e.Message == nil && !op.JSON() {
					fmt.Fprintf(cmd.ErrOrStderr(),
						"coordd: %d messages were missed because no reachable member retains them\n", e.Missed.Count())
					return nil
				}
				return print(viewMessage(e))
			})
		},
		ValidArgsFunction: cli.CompleteTopic,
	}

	cmd.Flags().Var(&from, "from", "resume after this position (default: the beginning)")
	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "keep streaming new messages")
	return op.Register(cmd)
}

func newTopicList() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "list [PREFIX]",
		Short: "List topics",
		Long:  `Lists one member's topics whose names start with PREFIX, including empty ones.`,
		Example: `  coordd topic list
  coordd topic list stock/ -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return op.PrintCall(cmd, func(ctx context.Context, c *transport.Conn) (cli.Document, error) {
				all, err := c.Topics().Topics(ctx, cli.OptionalArg(args))
				view := TopicsView{Topics: []topicView{}}
				for _, t := range all {
					view.Topics = append(view.Topics, topicView{t.Name, t.Messages, t.Bytes, t.Has.String()})
				}
				return view, err
			})
		},
		ValidArgsFunction: cli.CompleteTopic,
	})
}
