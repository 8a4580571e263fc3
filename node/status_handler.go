package node

import (
	"context"
	"net/http"
	"sync"

	"github.com/coordd/coordd/internal/rpc/gateway"
	"github.com/coordd/coordd/leases"
)

// statusHandler implements Node.Handler. It creates its gateway at the first request, because most nodes get none.
type statusHandler struct {
	mu      sync.Mutex      // guards both fields
	config  *gateway.Config // nil unless the node is running
	gateway *gateway.ReadOnlyHandler
}

func (h *statusHandler) enable(config gateway.Config) {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.config = &config
}

func (h *statusHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	handler, err := h.load()
	if err != nil {
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
		return
	}

	handler.ServeHTTP(w, r)
}

func (h *statusHandler) load() (_ *gateway.ReadOnlyHandler, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.config == nil {
		return nil, &leases.UnavailableError{Reason: "the member is not running"}
	}

	if h.gateway == nil {
		h.gateway, err = gateway.NewReadOnlyHandler(*h.config)
	}

	return h.gateway, err
}

func (h *statusHandler) close(ctx context.Context) error {
	h.mu.Lock()
	h.config = nil
	handler := h.gateway
	h.mu.Unlock()

	if handler == nil {
		return nil
	}

	return handler.Close(ctx)
}
