package cli

import (
	"io"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/grpclog"

	"github.com/coordd/coordd/internal/logqueue"
)

// QueueStderr keeps the command's stderr from blocking, suspending or killing the process. Call it
// before using gRPC. Execute flushes the queue.
func QueueStderr(cmd *cobra.Command) *logqueue.Writer {
	w := logqueue.NewWriter(cmd.ErrOrStderr())
	if cmd.ErrOrStderr() == os.Stderr {
		Notify(make(chan os.Signal, 1), unix.SIGPIPE) // children would inherit signal.Ignore
		signal.Ignore(unix.SIGTTOU)                   // sent for background writes under stty tostop
		log.SetOutput(w)
		grpclog.SetLoggerV2(grpcLogger(w))
	}
	cmd.SetErr(w)
	return w
}

// grpcLogger is like gRPC's default logger, but writes to w.
func grpcLogger(w io.Writer) grpclog.LoggerV2 {
	verbosity, _ := strconv.Atoi(os.Getenv("GRPC_GO_LOG_VERBOSITY_LEVEL"))
	switch strings.ToLower(os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL")) {
	case "info":
		return grpclog.NewLoggerV2WithVerbosity(w, io.Discard, io.Discard, verbosity)
	case "warning":
		return grpclog.NewLoggerV2WithVerbosity(io.Discard, w, io.Discard, verbosity)
	}
	return grpclog.NewLoggerV2WithVerbosity(io.Discard, io.Discard, w, verbosity)
}
