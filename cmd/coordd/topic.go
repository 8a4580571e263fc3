package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func newTopic() *cobra.Command {
	return group(&cobra.Command{
		Use:   "topic COMMAND",
		Short: "Tell other workers something, and read what they tell",
		Long: `Messages of at most 64 KiB, each in a topic. Any node takes them, with or without a
quorum, and the nodes pass them on to each other; they are kept for a while
(coordd serve --topic-age, --topic-messages, --topic-bytes). Nobody is told one before
one that its publisher had read. Messages whose publishers knew nothing of each other
come in any order.

Where a reader is, its position, is its own to save: it is good at any node. From one
position each message comes once.`,
		Example: `  echo 'batch 7 is closed' | coordd topic publish stock
  coordd topic tail stock --follow
  coordd topic list`,
		DisableFlagsInUseLine: true,
	}, newTopicPublish(), newTopicTail(), newTopicList())
}

// placeFlag is a flag's position in a topic.
type placeFlag vclock.Context

func (p *placeFlag) Type() string   { return "position" }
func (p *placeFlag) String() string { return vclock.Context(*p).String() }

func (p *placeFlag) Set(s string) error {
	c, err := vclock.ParseContext(s, topics.MaxContext)
	if err != nil {
		return errors.New("want a position as coordd topic publish, or coordd topic tail -o json, has printed it")
	}
	*p = placeFlag(c)
	return nil
}

func newTopicPublish() *cobra.Command {
	var (
		conn    connection
		out     output
		after   placeFlag
		confirm confirmFlag
	)
	cmd := &cobra.Command{
		Use:   "publish TOPIC [FILE]",
		Short: "Tell a message",
		Long: `Publishes what is in FILE, or comes from the standard input, as one message of TOPIC.
--after says what its publisher had read: nobody is told the message before that. It
prints the message's id, and the position of who has read all that and the message;
give that to the next one as --after, so that they stay in order. The exit code is

   0  it is published, and confirmed
  64  the message is too long, or the topic's name or the position is wrong
  69  it was not published, or it is known to one node only, which is said: then its id
      and position are printed, and published again it would be told twice

With -o json the fields are topic, id, position, confirmed (two-sites, local or all)
and missing (names of nodes that were not heard to have it).`,
		Example: `  echo 'batch 7 is closed' | coordd topic publish stock
  at=$(coordd topic publish stock first.json -o json | jq -r .position)
  coordd topic publish stock second.json --after "$at"`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := topics.ValidateTopic(args[0]); err != nil {
				return err
			}
			payload, err := readAll(cmd.InOrStdin(), args[1:], topics.MaxPayload)
			if err != nil {
				return err
			}
			p := topics.Publish{Topic: args[0], Payload: payload, After: vclock.Context(after)}
			rand.Read(p.ID.Publisher[:])
			p.ID.Count = 1 // so that it is told once, however often it is sent
			r, err := publish(cmd.Context(), &conn, p, confirm.confirmation())
			if r.Dot.IsZero() {
				return err
			}
			view := publishedView{
				Topic: p.Topic, ID: r.Dot.String(), Position: r.Context.String(), Confirmed: r.Confirmed.String(), Missing: append([]string{}, r.Missing...),
			}
			return errors.Join(out.print(cmd.OutOrStdout(), view), err)
		},
		ValidArgsFunction: completePublish,
	}
	cmd.Flags().Var(&after, "after", "what the publisher had read (default: nothing)")
	confirm.register(cmd.Flags())
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// publish tells a message until it is confirmed, within --timeout. With a receipt an
// error says that it is known to one node only.
func publish(ctx context.Context, conn *connection, p topics.Publish, confirm peers.Confirmation) (r peers.Receipt, err error) {
	err = conn.ask(ctx, func(ctx context.Context, c *transport.Conn) (err error) {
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

type publishedView struct {
	Topic     string   `json:"topic"`
	ID        string   `json:"id"`
	Position  string   `json:"position"`
	Confirmed string   `json:"confirmed"`
	Missing   []string `json:"missing"`
}

func (v publishedView) writeText(w io.Writer) { writeFields(w, "id", v.ID, "position", v.Position) }

func newTopicTail() *cobra.Command {
	var (
		conn   connection
		out    output
		from   placeFlag
		follow bool
	)
	cmd := &cobra.Command{
		Use:   "tail TOPIC",
		Short: "Print the messages of a topic",
		Long: `Prints the messages of TOPIC that are kept and not in --from, each once and none before
one that its publisher had read, and ends; with --follow it goes on with those that
come, over failures of nodes, until it is stopped. --timeout bounds how long nothing is
heard; with --follow at the beginning alone.

As text each is its payload as it was published, with a newline where it does not end
with one: what it does to a terminal is its publisher's. Messages that no node in reach
of the one that answers keeps any more, and --from had not, are said on the standard
error, and it goes on. What nodes have seen of the cluster itself is in the topic
coordd/journal: see coordd events.

With -o json each line is an object with the fields id, position (give it to --from when
the message has been handled), payload (base64), node, site, at (by that node's clock,
for people only); or position and missed {messages, range}.`,
		Example: `  coordd topic tail stock
  coordd topic tail stock --follow -o json | jq -r '.payload | @base64d'
  coordd topic tail stock --from "$(cat position)" --follow -o json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := validateReadable(args[0]); err != nil {
				return err
			}
			c, err := conn.dial()
			if err != nil {
				return err
			}
			defer c.Close()
			s := subscriber{topic: args[0], at: vclock.Context(from), follow: follow, timeout: conn.timeout, stderr: cmd.ErrOrStderr()}
			print := printLines[messageView](cmd.OutOrStdout(), out.json())
			return s.run(cmd.Context(), c, func(e topics.Event) error {
				if e.Message == nil && !out.json() {
					fmt.Fprintf(cmd.ErrOrStderr(), "coordd: %d messages were missed: no node in reach keeps them any more\n", e.Missed.Count())
					return nil
				}
				return print(viewMessage(e))
			})
		},
		ValidArgsFunction: completeTopic,
	}
	cmd.Flags().Var(&from, "from", "what was read already (default: nothing)")
	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "go on with the messages that come")
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// validateReadable lets the journal be read too.
func validateReadable(topic string) error {
	if topic == topics.Journal {
		return nil
	}
	return topics.ValidateTopic(topic)
}

func newTopicList() *cobra.Command {
	var (
		conn connection
		out  output
	)
	cmd := &cobra.Command{
		Use:   "list [PREFIX]",
		Short: "Show which topics there are",
		Long: `Shows the topics whose names begin with PREFIX, or all, as one node has them. It goes on
being shown when its messages are kept no longer: then it has none.

With -o json the field is topics [{topic, messages, bytes, position}], with the position
of who has read all.`,
		Example: `  coordd topic list
  coordd topic list stock/ -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			view := topicsView{Topics: []topicView{}}
			err := conn.ask(cmd.Context(), func(ctx context.Context, c *transport.Conn) error {
				all, err := c.Topics().Topics(ctx, prefixOf(args))
				for _, t := range all {
					view.Topics = append(view.Topics, topicView{Topic: t.Name, Messages: t.Messages, Bytes: t.Bytes, Position: t.Has.String()})
				}
				return err
			})
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), view)
		},
		ValidArgsFunction: completeTopic,
	}
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}
