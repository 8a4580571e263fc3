package statecmd

import (
	"bytes"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/vclock/topics"
)

// MessageView is one line of topic tail.
type MessageView struct {
	ID       string      `json:"id,omitempty"`
	Position string      `json:"position"`
	Payload  *[]byte     `json:"payload,omitempty"` // nil for missed messages
	Node     string      `json:"node,omitempty"`
	Site     string      `json:"site,omitempty"`
	At       *time.Time  `json:"at,omitempty"`
	Missed   *missedView `json:"missed,omitempty"`
}

type missedView struct {
	Messages uint64 `json:"messages"`
	Range    string `json:"range"`
	Lost     bool   `json:"lost,omitempty"` // see topics.Event.Lost
}

func viewMessage(e topics.Event) MessageView {
	v := MessageView{Position: e.Position.String()}
	m := e.Message
	if m == nil {
		v.Missed = &missedView{Messages: e.Missed.Count(), Range: e.Missed.String(), Lost: e.Lost()}
		return v
	}
	v.ID, v.Node, v.Site, v.At = m.Dot.String(), m.Node, m.Site, cli.OptionalTime(time.UnixMilli(m.At))
	v.Payload = new(append([]byte{}, m.Payload...))
	return v
}

// WriteText writes the raw payload, and a newline if it lacks one.
func (v MessageView) WriteText(w io.Writer) {
	if v.Payload == nil {
		return
	}
	_, _ = w.Write(*v.Payload)
	if !bytes.HasSuffix(*v.Payload, []byte("\n")) {
		fmt.Fprintln(w)
	}
}

// TopicsView is the output of topic list.
type TopicsView struct {
	Topics []topicView `json:"topics"`
}

type topicView struct {
	Topic    string `json:"topic"`
	Messages int    `json:"messages"`
	Bytes    uint64 `json:"bytes"`
	Position string `json:"position"`
}

func (v TopicsView) WriteText(w io.Writer) {
	if len(v.Topics) == 0 {
		fmt.Fprintln(w, "no topics")
		return
	}
	cli.WriteTable(w, "TOPIC\tMESSAGES\tBYTES", v.Topics, func(t topicView) []string {
		return []string{t.Topic, strconv.Itoa(t.Messages), strconv.FormatUint(t.Bytes, 10)}
	})
}
