package main

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"
	"time"
)

func TestChildrenExitWhenDemoIsKilled(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("requires Linux")
	}
	cluster := filepath.Join(t.TempDir(), "coordd")
	if err := os.WriteFile(cluster, []byte("#!/bin/sh\necho started >&2\nexec sleep 60\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if err := r.SetReadDeadline(time.Now().Add(20 * time.Second)); err != nil {
		t.Fatal(err)
	}
	demo := exec.CommandContext(t.Context(), self, "--coordd", cluster,
		"--at", sqliteFile(filepath.Join(t.TempDir(), "x.db")))
	demo.Stderr = w // inherited by the demo's child
	err = demo.Start()
	w.Close()
	if err != nil {
		t.Fatal(err)
	}
	output := bufio.NewReader(r)
	if line, err := output.ReadString('\n'); err != nil || line != "started\n" {
		t.Errorf("got %q, %v, want the fake cluster's first line", line, err)
	}
	_ = demo.Process.Kill()
	_ = demo.Wait()
	if _, err := io.Copy(io.Discard, output); err != nil { // EOF means that all writers have exited
		t.Errorf("the cluster is still running: %v", err)
	}
}
