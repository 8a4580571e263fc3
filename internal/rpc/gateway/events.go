package gateway

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/status"

	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// lastEvent is the header with which an EventSource resumes (HTML standard, "Server-sent events").
const lastEvent = "Last-Event-ID"

// wantsEvents reports whether the client accepts server-sent events.
func wantsEvents(h http.Header) bool {
	return slices.ContainsFunc(h.Values("Accept"), func(v string) bool { return strings.Contains(v, typeEvents) })
}

// events streams a topic as server-sent events. An event's ID is the position after it, so a
// reconnecting client resumes automatically.
type events struct{ topics topicClient }

func (e events) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	request, err := subscription(r)
	if err != nil {
		reject(w, http.StatusBadRequest, err)
		return
	}

	stream, err := e.topics.Subscribe(r.Context(), request)
	if err != nil {
		writeStatus(w, toStatus(status.Convert(canceledError(r.Context(), http.MethodGet, err))))
		return
	}

	w.Header().Set("Content-Type", typeEvents)
	w.WriteHeader(http.StatusOK)
	control := http.NewResponseController(w)
	for {
		m, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return
		case err != nil:
			s := toStatus(status.Convert(canceledError(r.Context(), http.MethodGet, err)))
			fmt.Fprintf(w, "event: error\ndata: %s\n\n", errorBody(s))
			return
		}
		if err := writeEvent(w, m); err != nil {
			return
		}
		control.Flush()
	}
}

// subscription parses the request. Last-Event-ID overrides "from", and "follow" defaults to true.
func subscription(r *http.Request) (*coorddv1.SubscribeRequest, error) {
	query := r.URL.Query()
	s := &coorddv1.SubscribeRequest{Topic: query.Get("topic"), From: query.Get("from"), Follow: true}
	if last := r.Header.Values(lastEvent); len(last) == 1 && last[0] != "" {
		s.From = last[0]
	}
	if query.Has("follow") {
		var err error
		if s.Follow, err = strconv.ParseBool(query.Get("follow")); err != nil {
			return nil, invalid("follow", query.Get("follow"), "true or false")
		}
	}
	return s, nil
}

// writeEvent writes one event. A subscription's first response has only a position.
func writeEvent(w io.Writer, m *coorddv1.SubscribeResponse) error {
	kind := "begin"
	data := json.RawMessage("{}")
	var err error
	switch {
	case m.Message != nil:
		kind = "message"
		data, err = marshal(m.Message)
	case m.Missed != nil:
		kind = "missed"
		data, err = marshal(m.Missed)
	}
	if err != nil {
		return err
	}

	id := ""
	if m.Position != "" {
		id = "id: " + m.Position + "\n"
	}

	_, err = fmt.Fprintf(w, "%sevent: %s\ndata: %s\n\n", id, kind, data)
	return err
}
