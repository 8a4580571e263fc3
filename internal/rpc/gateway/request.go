package gateway

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"mime"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// serve performs the HTTP-level checks and dispatches the request.
func (s *Server) serve(w http.ResponseWriter, r *http.Request) {
	setCommonHeaders(w)
	ctx, cancel := context.WithCancelCause(r.Context())
	defer cancel(nil)
	control := http.NewResponseController(w)
	control.SetWriteDeadline(time.Now().Add(writeTimeout)) // the previous request's may have expired
	control.SetReadDeadline(time.Now().Add(readTimeout))
	if err := s.enter(); err != nil {
		reject(w, http.StatusServiceUnavailable, err)
		return
	}
	defer s.running.Done()
	local, _ := ctx.Value(http.LocalAddrContextKey).(net.Addr)
	if r.TLS != nil && admission.Verified(local, r.TLS.VerifiedChains) != nil {
		return // revoked since the handshake, so the connection is closed
	}

	ctx, leave, err := admission.AwaitTurn(ctx, local)
	if err != nil {
		return
	}
	defer leave()
	route, known := s.routes[r.URL.Path]
	private := known && !route.public
	if private && (r.TLS != nil || s.cfg.TLS != nil) { // never skipped because a wrapper hides the TLS state
		authenticated, stop, err := s.cfg.Authorizer.AuthenticateHTTP(ctx, r.URL.Path, r.RemoteAddr,
			r.Header.Get("Authorization"), r.TLS.VerifiedChains)
		if err != nil {
			writeStatus(w, wire.ToStatus(err))
			return
		}
		defer stop()
		ctx = authenticated
	}
	if private && !s.cfg.MonitorOnly {
		admission.Authenticated(local, server.QuotaOf(ctx))
		leave()
		if err := s.checkCluster(w, r); err != nil {
			writeStatus(w, wire.ToStatus(err))
			return
		}
		w.Header().Set("Coordd-Member", s.cfg.Member)
		if ticket := admission.TicketFor(local); ticket != "" && r.TLS != nil {
			w.Header().Set("Coordd-Reconnect-Ticket", ticket)
		}
	}
	if !known || route.page {
		leave, err := admission.AwaitRuleTurn(ctx, local)
		if err != nil {
			reject(w, http.StatusServiceUnavailable,
				&leases.UnavailableError{Reason: "too many requests for metrics or health checks"})
			return
		}
		defer leave()
	}

	resp := &response{w, control, cancel, ctx}
	route, body, status, err := s.checkRequest(w, r)
	if err != nil {
		reject(resp, status, err)
		return
	}

	control.SetReadDeadline(time.Time{}) // further reads only detect a disconnect
	stop := context.AfterFunc(route.ctx, func() { cancel(server.ErrClosing) })
	defer stop()

	// A member that drains its clients waits for the calls that are counted.
	end, err := admission.BeginCall(local, quotas.OtherCall)
	if err != nil {
		reject(resp, http.StatusServiceUnavailable, err)
		return
	}
	defer end()

	route.dispatch(ctx, resp, r, body)
}

func setCommonHeaders(w http.ResponseWriter) {
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("X-Content-Type-Options", "nosniff")
}

// dispatch passes a checked request to the handler that its headers select.
func (rt route) dispatch(ctx context.Context, resp *response, r *http.Request, body []byte) {
	if wait, ok := preferredWait(r); ok {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, wait)
		defer stop()
	}

	r = r.WithContext(ctx)
	r.Body = io.NopCloser(bytes.NewReader(body))
	if rt.events != nil && wantsEvents(r.Header) {
		rt.events.ServeHTTP(resp, r)
		return
	}
	if !rt.page {
		r.Header = http.Header{} // keep grpc-gateway from reading timeouts, methods and metadata
	}

	rt.handler.ServeHTTP(resp, r)
}

// checkCluster names the cluster in the response, and rejects a request that is meant for another.
func (s *Server) checkCluster(w http.ResponseWriter, r *http.Request) error {
	const header = "Coordd-Cluster-Id"
	var own leases.ID
	if s.cfg.ClusterID != nil {
		own = s.cfg.ClusterID()
	}
	if !own.IsZero() {
		w.Header().Set(header, own.String())
	}
	if r.Header[header] == nil {
		return nil
	}

	text := r.Header.Get(header)
	switch want, err := leases.ParseID(text); {
	case err != nil || want.IsZero():
		return invalid(header, text, "32 hexadecimal digits, as in the status")
	case own.IsZero():
		return &leases.UnavailableError{Reason: s.cfg.Member + " has not joined a cluster yet"}
	case want != own:
		return &leases.WrongClusterError{Want: want, Got: own}
	}
	return nil
}

// preferredWait returns the timeout of a renewal or reclaim, from a header such as "Prefer: wait=30" (RFC 7240).
func preferredWait(r *http.Request) (time.Duration, bool) {
	value, ok := strings.CutPrefix(r.Header.Get("Prefer"), "wait=")
	if !ok || r.URL.Path != "/v1/renew" && r.URL.Path != "/v1/reclaim" {
		return 0, false
	}
	seconds, err := strconv.ParseUint(value, 10, 16)
	return time.Duration(seconds) * time.Second, err == nil && seconds > 0
}

// checkRequest returns the route and body of r, or an HTTP status and error to reject it with.
func (s *Server) checkRequest(w http.ResponseWriter, r *http.Request) (rt route, body []byte, status int, err error) {
	if s.local && !isLoopbackHost(r.Host) {
		return rt, nil, http.StatusForbidden, invalid("host", r.Host,
			"localhost or a loopback address, because the gateway listens on loopback")
	}

	rt, ok := s.routes[r.URL.Path]
	if !ok {
		want := "a path listed in /v1/openapi.json"
		if s.cfg.MonitorOnly {
			want = "/metrics, /healthz or /readyz"
		}
		return rt, nil, http.StatusNotFound, invalid("path", r.URL.Path, want)
	}
	if r.Method != rt.method && !(rt.page && r.Method == http.MethodHead) {
		w.Header().Set("Allow", rt.method)
		return rt, nil, http.StatusMethodNotAllowed, invalid("method", r.Method, rt.method)
	}
	if err := checkQuery(r.URL.RawQuery, rt); err != nil {
		return rt, nil, http.StatusBadRequest, err
	}
	if rt.method == http.MethodGet {
		if r.ContentLength != 0 {
			return rt, nil, http.StatusBadRequest, invalid("body", "present", "none with GET")
		}
		return rt, nil, 0, nil
	}

	body, status, err = readBody(w, r, rt.body)
	return rt, body, status, err
}

// checkQuery rejects parameters that grpc-gateway would ignore or could not forward.
func checkQuery(query string, rt route) error {
	values, err := url.ParseQuery(query)
	if err != nil {
		return invalid("query", query, fmt.Sprintf("name=value pairs, percent-encoded (%v)", err))
	}

	for name, all := range values {
		switch {
		case !slices.Contains(rt.query, name):
			want := "one of " + strings.Join(rt.query, ", ")
			if len(rt.query) == 0 {
				want = "no parameters"
			}
			return invalid("query parameter", name, want)
		case len(all) != 1:
			return invalid(name, strings.Join(all, ", "), "one value")
		case !utf8.ValidString(all[0]):
			return invalid(name, all[0], "UTF-8, percent-encoded")
		}
	}
	return nil
}

// readBody requires the JSON content type to prevent cross-site requests. Browsers send it to
// another origin only after a CORS preflight, which the gateway never approves.
func readBody(w http.ResponseWriter, r *http.Request, limit int64) (body []byte, status int, err error) {
	if kind, _, err := mime.ParseMediaType(r.Header.Get("Content-Type")); err != nil || kind != typeJSON {
		return nil, http.StatusUnsupportedMediaType, invalid("content-type", r.Header.Get("Content-Type"), typeJSON)
	}

	body, err = io.ReadAll(http.MaxBytesReader(w, r.Body, limit))
	var tooLong *http.MaxBytesError
	switch {
	case errors.As(err, &tooLong):
		return nil, http.StatusRequestEntityTooLarge, invalid("body",
			"too large", fmt.Sprintf("at most %d bytes", limit))
	case err != nil:
		return nil, http.StatusBadRequest, invalid("body",
			"incomplete", fmt.Sprintf("the complete body within %v (%v)", readTimeout, err))
	}
	return body, 0, nil
}

// maxValue limits how many bytes of an invalid value an error repeats.
const maxValue = 100

func invalid(field, value, want string) error {
	if len(value) > maxValue {
		value = strings.ToValidUTF8(value[:maxValue], "") + "…"
	}
	return &leases.InvalidError{Field: field, Value: value, Want: want}
}
