package gateway

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/rpc/server"
)

// statusPageCalls lists the calls that the status page makes. None returns a checkpoint or a message.
var statusPageCalls = []string{"/v1/status", "/v1/leases", "/v1/queue", "/v1/jobs", "/v1/job"}

// ReadOnlyHandler serves the health checks, the metrics and the status page within another HTTP server. It
// checks no credentials, and is safe for concurrent use.
type ReadOnlyHandler struct{ server *Server }

// NewReadOnlyHandler returns a handler, which the caller must close. cfg must have Cluster and Ready, and no
// Listener, TLS or Authorizer.
func NewReadOnlyHandler(cfg Config) (*ReadOnlyHandler, error) {
	s, err := newServer(cfg)
	if err != nil {
		return nil, err
	}

	maps.DeleteFunc(s.routes, func(path string, _ route) bool {
		return strings.HasPrefix(path, "/v1/") && !slices.Contains(statusPageCalls, path)
	})
	s.serving.Go(func() { s.logServeError("gRPC", s.grpc.Serve(s.pipe)) })

	return &ReadOnlyHandler{s}, nil
}

// ServeHTTP implements http.Handler.
func (h *ReadOnlyHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	setCommonHeaders(w)

	if err := h.server.enter(); err != nil {
		reject(w, http.StatusServiceUnavailable, err)
		return
	}
	defer h.server.running.Done()

	if _, known := h.server.routes[r.URL.Path]; !known {
		const want = "/ui/, /metrics, /healthz or /readyz, after http.StripPrefix has removed any prefix"
		reject(w, http.StatusNotFound, invalid("path", r.URL.Path, want))
		return
	}

	route, body, status, err := h.server.checkRequest(w, r)
	if err != nil {
		reject(w, status, err)
		return
	}

	ctx, cancel := context.WithCancelCause(r.Context())
	defer cancel(nil)

	stop := context.AfterFunc(route.ctx, func() { cancel(server.ErrClosing) })
	defer stop()

	route.dispatch(ctx, &response{w, http.NewResponseController(w), cancel, ctx}, r, body)
}

// Close cancels the requests in progress, and waits for them until ctx is done. Later ones get status 503.
func (h *ReadOnlyHandler) Close(ctx context.Context) error { return h.server.Close(ctx) }
