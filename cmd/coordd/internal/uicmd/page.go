package uicmd

import (
	"context"
	"net/http"

	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// page serves the status page and the reads that it makes, from whichever member a connection finds.
type page struct {
	handler *gateway.ReadOnlyHandler
	service *server.Service
}

// newPage returns a page, which the caller must close before conn.
func newPage(conn *transport.Conn) (*page, error) {
	status := func(ctx context.Context, _ *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
		cluster, err := conn.ClusterStatus(ctx)
		if err != nil {
			return nil, err
		}
		return &coorddv1.StatusResponse{Cluster: cluster, Verdict: health.Assess(cluster)}, nil
	}

	service := server.NewService(server.ServiceConfig{Backend: conn, Status: status})

	handler, err := gateway.NewReadOnlyHandler(gateway.Config{
		Cluster: service,
		Runs:    service.Runs(conn.Runs()),
		Ready:   func(context.Context) error { return nil },
	})
	if err != nil {
		return nil, err
	}

	return &page{handler, service}, nil
}

func (p *page) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.handler.ServeHTTP(withoutSignIn{w}, r)
}

func (p *page) close() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()

	// Only reads can be left unfinished.
	_ = p.handler.Close(ctx)
	_ = p.service.Close(ctx)
}

// withoutSignIn keeps the page from asking for a token when this command's own has expired. The page
// shows the error instead, and retries until the token's file is renewed.
type withoutSignIn struct{ http.ResponseWriter }

func (w withoutSignIn) WriteHeader(status int) {
	if status == http.StatusUnauthorized {
		status = http.StatusServiceUnavailable
	}
	w.ResponseWriter.WriteHeader(status)
}

// Unwrap lets http.ResponseController set deadlines.
func (w withoutSignIn) Unwrap() http.ResponseWriter { return w.ResponseWriter }
