package gateway_test

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// event is a parsed server-sent event.
type event struct{ id, kind, data string }

// event returns the next event, or the zero value at the end.
func (w *lines) event(t testing.TB) (e event) {
	t.Helper()
	for line := w.next(t); line != ""; line = w.next(t) {
		field, value, _ := strings.Cut(line, ": ")
		switch field {
		case "id":
			e.id = value
		case "event":
			e.kind = value
		case "data":
			e.data = value
		default:
			t.Errorf("unknown field in line %q", line)
		}
	}
	return e
}

// eventSource begins to read events as a browser does.
func (s *testServer) eventSource(t testing.TB, path, last string) *lines {
	t.Helper()
	return s.watch(t, path, func(r *http.Request) {
		r.Header.Set("Accept", "text/event-stream")
		if last != "" {
			r.Header.Set("Last-Event-ID", last)
		}
	})
}

func TestSubscriptionStreamsServerSentEvents(t *testing.T) {
	var got proto.Message
	responses := make(chan *coorddv1.SubscribeResponse, 1)
	s := serve(t, &cluster{subscribe: func(r *coorddv1.SubscribeRequest, stream messageStream) error {
		got = r
		for m := range responses {
			if err := stream.Send(m); err != nil {
				return err
			}
		}
		return &leases.UnavailableError{Reason: "n1 is\nstopping"}
	}})
	responses <- &coorddv1.SubscribeResponse{}
	w := s.eventSource(t, "/v1/subscribe?topic=stock", "")
	if e := w.event(t); e != (event{"", "begin", "{}"}) {
		t.Errorf("got %+v, want a begin event", e)
	}
	if want := (&coorddv1.SubscribeRequest{Topic: "stock", Follow: true}); !proto.Equal(got, want) {
		t.Errorf("the cluster got %v, want %v", got, want)
	}
	responses <- &coorddv1.SubscribeResponse{
		Position: "1.AA", Message: &coorddv1.Message{
			Id: "a:1", After: "x\r\n\r\nevent: y", Payload: []byte("x\n\nid: 7"), Node: "\u2028",
		},
	}
	e := w.event(t)
	var m struct{ ID, After, Node, Payload string }
	if err := json.Unmarshal([]byte(e.data), &m); err != nil || e.id != "1.AA" || e.kind != "message" ||
		m.ID != "a:1" || m.After != "x\r\n\r\nevent: y" || m.Node != "\u2028" {
		t.Errorf("got %+v (%v), want the message, and the position after it", e, err)
	}
	responses <- &coorddv1.SubscribeResponse{
		Position: "1.BB", Missed: &coorddv1.MissedRange{Range: "1.AA", Messages: 3},
	}
	if e := w.event(t); e != (event{"1.BB", "missed", `{"range":"1.AA","messages":"3"}`}) {
		t.Errorf("got %+v, want a missed event", e)
	}
	close(responses)
	e = w.event(t)
	if f := parseError(t, e.data); e.id != "" || e.kind != "error" || f.Code != "UNAVAILABLE" ||
		!strings.Contains(f.Message, "n1 is\nstopping") {
		t.Errorf("got %+v, want the error, and no position", e)
	}
	w.ended(t)
}

func TestEventsResumeFromLastEventID(t *testing.T) {
	var got *coorddv1.SubscribeRequest
	s := serve(t, &cluster{subscribe: func(r *coorddv1.SubscribeRequest, stream messageStream) error {
		got = r
		return stream.Send(&coorddv1.SubscribeResponse{Position: r.From})
	}})
	tooLong := "1." + strings.Repeat("A", 60_000)
	for _, tt := range []struct {
		query, last, from string
		follow            bool
	}{
		{"", "", "", true},
		{"&from=1.AA", "", "1.AA", true},
		{"&from=1.AA", "1.BB", "1.BB", true},
		{"&follow=false", "1.BB", "1.BB", false},
		{"&follow=0", "", "", false},
		{"&follow=true", "", "", true},
		{"", tooLong, tooLong, true},
	} {
		w := s.eventSource(t, "/v1/subscribe?topic=a"+tt.query, tt.last)
		if e := w.event(t); e != (event{tt.from, "begin", "{}"}) {
			t.Errorf("%s after %.10q: got %.100v, want a begin event", tt.query, tt.last, e)
		}
		if got.From != tt.from || got.Follow != tt.follow {
			t.Errorf("%s after %.10q: the cluster got from %.10q, follow %v", tt.query, tt.last, got.From, got.Follow)
		}
		w.ended(t)
	}
}

// An HTTP error status stops an EventSource from reconnecting.
func TestRejectedEventStreamGetsHTTPStatus(t *testing.T) {
	for err, want := range map[error]int{
		&leases.InvalidError{Field: "from", Value: "x", Want: "y"}: http.StatusBadRequest,
		leases.ErrUnavailable: http.StatusServiceUnavailable, error(nil): http.StatusServiceUnavailable,
	} {
		s := serve(t, failing(func() error { return err }))
		resp, body := s.send(t, "EVENTS /v1/subscribe?topic=a")
		if parseError(t, body); resp.StatusCode != want {
			t.Errorf("%v: got %d %s, want %d", err, resp.StatusCode, body, want)
		}
		s.stop()
	}
	s := serve(t, unusedCluster(t))
	for _, query := range []string{"follow=maybe", "follow=", "follow=TRue", "x=y", "topic=a&topic=b", "from=%ff"} {
		resp, body := s.send(t, "EVENTS /v1/subscribe?"+query)
		if f := parseError(t, body); resp.StatusCode != http.StatusBadRequest || f.Code != "INVALID" {
			t.Errorf("%s: got %d %+v, want 400", query, resp.StatusCode, f)
		}
	}
}

func TestEventsRequireAcceptHeader(t *testing.T) {
	s := serve(t, &cluster{subscribe: func(_ *coorddv1.SubscribeRequest, stream messageStream) error {
		return stream.Send(&coorddv1.SubscribeResponse{})
	}})
	for accept, events := range map[string]bool{
		"": false, "*/*": false, "application/json": false, "application/x-ndjson": false, "text/event-stream": true,
		"application/json, text/event-stream;q=0.5": true,
	} {
		r := s.request(t, "GET", "/v1/subscribe?topic=a", "")
		r.Header.Set("Accept", accept)
		resp, body := s.do(t, r)
		if got := resp.Header.Get("Content-Type") == "text/event-stream"; got != events ||
			strings.HasPrefix(body, "event: ") != events {
			t.Errorf("Accept: %s: got %s of %s, want events: %v", accept, body, resp.Header.Get("Content-Type"), events)
		}
		if resp.Header.Get("Cache-Control") != "no-store" || resp.Header.Get("Access-Control-Allow-Origin") != "" {
			t.Errorf("Accept: %s: got the headers %v", accept, resp.Header)
		}
	}
	r := s.request(t, "GET", "/v1/leases", "")
	r.Header.Set("Accept", "text/event-stream")
	if resp, body := s.do(t, r); resp.Header.Get("Content-Type") != "application/json" {
		t.Errorf("a list as events: got %s", body)
	}
}

func TestCloseEndsEvents(t *testing.T) {
	s := serve(t, &cluster{})
	w := s.eventSource(t, "/v1/subscribe?topic=a", "")
	w.event(t)
	stopped := make(chan struct{})
	go func() { defer close(stopped); s.Close(context.Background()) }()
	e := w.event(t)
	if f := parseError(t, e.data); e.kind != "error" || f.Code != "UNAVAILABLE" ||
		!strings.Contains(f.Message, "shutting down") {
		t.Errorf("got %+v, want a shutdown error", e)
	}
	w.ended(t)
	within(t, "Close", stopped)
}
