package main

import (
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestForwardDelaysPipelinedWritesOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		src, in := io.Pipe()
		out, dst := io.Pipe()
		go forward(dst, src, delayBy(siteDelay))
		began := time.Now()
		for _, s := range []string{"a", "b", "c"} {
			io.WriteString(in, s)
		}
		in.Close()
		if got, err := io.ReadAll(out); string(got) != "abc" || time.Since(began) != siteDelay {
			t.Errorf("got %q, %v after %v, want abc after %v", got, err, time.Since(began), siteDelay)
		}
	})
}

func TestDialerIdentifiesTheProcess(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	dialed, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer dialed.Close()
	accepted, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer accepted.Close()
	if got := dialer(accepted, os.Getppid(), os.Getpid()); got != 1 {
		t.Errorf("got index %d, want 1 for this process", got)
	}
}
