package gateway

import (
	"context"
	"net"
	"net/http"
	"time"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/server"
)

// response cancels the call when a write fails. It hides the error from grpc-gateway, which would
// print it to stderr.
type response struct {
	http.ResponseWriter
	control *http.ResponseController
	cancel  context.CancelCauseFunc
	ctx     context.Context // identifies the caller
}

// WriteHeader limits the rate of a rule's rejections. Statuses that report a lease's state are exempt.
func (w *response) WriteHeader(code int) {
	if code/100 == 4 && code != http.StatusNotFound && code != http.StatusConflict && code != http.StatusGone {
		server.DelayRejection(w.ctx)
	}
	w.ResponseWriter.WriteHeader(code)
}

func (w *response) Write(b []byte) (int, error) {
	local, _ := w.ctx.Value(http.LocalAddrContextKey).(net.Addr)
	admission.CountResponse(local, len(b))
	w.control.SetWriteDeadline(time.Now().Add(writeTimeout))
	if _, err := w.ResponseWriter.Write(b); err != nil {
		w.cancel(err)
	}
	return len(b), nil
}

// FlushError is called by http.ResponseController.
func (w *response) FlushError() error {
	if err := w.control.Flush(); err != nil {
		w.cancel(err)
	}
	return nil
}
