package gateway

import (
	"cmp"
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/metadata"

	gatewayv1 "github.com/coordd/coordd/internal/rpc/gateway/internal/coordd/v1"
	"github.com/coordd/coordd/internal/rpc/gateway/internal/ui"
	"github.com/coordd/coordd/internal/rpc/server"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

//go:embed openapi.json
var openAPI []byte

// route describes one path.
type route struct {
	method  string
	query   []string        // allowed parameters
	body    int64           // size limit in bytes
	ctx     context.Context // cancels its requests at shutdown
	page    bool            // not a coordd.v1 call
	public  bool            // needs no credentials
	handler http.Handler
	events  http.Handler // optional handler for server-sent events
}

// bodyLimits overrides maxBody for the paths that carry base64 data.
var bodyLimits = map[string]int64{"/v1/checkpoint/put": 2 << 20, "/v1/publish": 256 << 10}

// newRoutes returns the routes by path. It reads the API calls from the OpenAPI file.
func (s *Server) newRoutes() (map[string]route, error) {
	page := func(h http.Handler) route {
		return route{method: http.MethodGet, ctx: s.calls, page: true, public: true, handler: h}
	}

	routes := map[string]route{
		"/healthz": page(http.HandlerFunc(s.health)),
		"/readyz":  page(checkHandler("ready", s.cfg.Ready)),
	}

	for name, check := range s.cfg.Health {
		routes["/healthz/"+name] = page(checkHandler(name, check))
	}
	if s.cfg.Metrics != nil {
		metrics := page(s.cfg.Metrics)
		metrics.public = false
		routes["/metrics"] = metrics
	}
	if s.cfg.MonitorOnly {
		return routes, nil
	}

	routes["/v1/openapi.json"] = page(http.HandlerFunc(serveOpenAPI))
	for path, handler := range ui.Routes() {
		routes[path] = page(handler)
	}

	mux := runtime.NewServeMux(
		runtime.WithMarshalerOption(runtime.MIMEWildcard, codec{}),
		runtime.WithMetadata(func(ctx context.Context, _ *http.Request) metadata.MD {
			return server.CallerMetadata(ctx)
		}),
		runtime.WithErrorHandler(handleError),
		runtime.WithStreamErrorHandler(handleStreamError),
		runtime.WithOutgoingHeaderMatcher(dropHeader),
		runtime.WithOutgoingTrailerMatcher(dropHeader),
		runtime.WithDisableChunkedEncoding(), // net/http handles chunking
	)
	if err := gatewayv1.RegisterCoorddHandlerClient(context.Background(), mux, newClient(s.conn, s.cfg)); err != nil {
		return nil, err
	}
	if err := gatewayv1.RegisterCheckpointsHandlerClient(context.Background(), mux,
		checkpointClient{coorddv1.NewCheckpointsClient(s.conn)}); err != nil {
		return nil, err
	}

	topics := topicClient{coorddv1.NewTopicsClient(s.conn)}
	if err := gatewayv1.RegisterTopicsHandlerClient(context.Background(), mux, topics); err != nil {
		return nil, err
	}
	if err := gatewayv1.RegisterRunsHandlerClient(context.Background(), mux,
		coorddv1.NewRunsClient(s.conn)); err != nil {
		return nil, err
	}

	var doc struct {
		Paths map[string]map[string]struct {
			Responses  map[string]struct{ Content map[string]any }
			Parameters []struct{ Name, In string }
		}
	}
	if err := json.Unmarshal(openAPI, &doc); err != nil {
		return nil, fmt.Errorf("parse the OpenAPI file: %w", err)
	}

	for path, ops := range doc.Paths {
		for method, op := range ops {
			r := route{
				method: strings.ToUpper(method), ctx: s.calls, handler: mux, body: cmp.Or(bodyLimits[path], maxBody),
			}
			content := op.Responses["200"].Content
			if content[typeLines] != nil {
				r.ctx = s.streams
			}
			if content[typeEvents] != nil {
				r.events = events{topics}
			}
			for _, p := range op.Parameters {
				if p.In == "query" {
					r.query = append(r.query, p.Name)
				}
			}
			routes[path] = r
		}
	}
	return routes, nil
}

// dropHeader keeps gRPC metadata out of HTTP responses.
func dropHeader(string) (string, bool) { return "", false }

func serveOpenAPI(w http.ResponseWriter, _ *http.Request) { writeJSON(w, http.StatusOK, openAPI) }

func (s *Server) health(w http.ResponseWriter, _ *http.Request) {
	writeJSON(w, http.StatusOK, []byte(`{"healthy":true}`))
}

func checkHandler(name string, check func(context.Context) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), readyTimeout)
		defer cancel()
		if err := check(ctx); err != nil {
			reject(w, http.StatusServiceUnavailable, err)
			return
		}
		writeJSON(w, http.StatusOK, fmt.Appendf(nil, `{%q:true}`, name))
	}
}
