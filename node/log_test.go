package node_test

import (
	"context"
	"io"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/node"
)

func TestBlockedLogHandlerStopsNeitherNodeNorClient(t *testing.T) {
	t.Parallel()
	unread, out := io.Pipe()
	defer unread.Close()
	log := slog.New(slog.NewTextHandler(out, &slog.HandlerOptions{Level: slog.LevelDebug}))
	n := start(t, node.Config{Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true, Log: log})
	defer stop(t, n)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	c, err := client.Dial([]string{n.Address()}, client.WithLogger(log))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(ctx)
	lease, err := c.Acquire(ctx, "job")
	if err != nil {
		t.Fatal(err)
	}
	if err := lease.Release(ctx); err != nil {
		t.Error(err)
	}
}

func TestDroppedLogLinesAreCounted(t *testing.T) {
	t.Parallel()
	closed, out := io.Pipe()
	closed.Close()
	registry := prometheus.NewRegistry()
	start(t, node.Config{
		Name: "n1", InMemory: true, Listen: ports.Address(t), Bootstrap: true,
		Log: slog.New(slog.NewTextHandler(out, nil)), Metrics: registry,
	})
	eventually(t, "the metric counts a dropped line", func() bool {
		families, _ := registry.Gather()
		for _, f := range families {
			if f.GetName() == "coordd_log_lines_dropped_total" {
				return f.GetMetric()[0].GetCounter().GetValue() > 0
			}
		}
		return false
	})
}
