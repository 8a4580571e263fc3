package cli

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/flagset"
)

func TestFlagsOverrideEnvironment(t *testing.T) {
	for _, c := range []struct {
		name string
		env  map[string]string
		args []string
		want time.Duration
		err  string
	}{
		{name: "default", want: time.Second},
		{name: "environment", env: map[string]string{"COORDD_ELECTION_TIMEOUT": "3s"}, want: 3 * time.Second},
		{name: "empty is not set", env: map[string]string{"COORDD_ELECTION_TIMEOUT": ""}, want: time.Second},
		{
			name: "flag overrides variable", env: map[string]string{"COORDD_ELECTION_TIMEOUT": "3s"},
			args: []string{"--election-timeout", "2s"}, want: 2 * time.Second,
		},
		{
			name: "flag overrides invalid variable", env: map[string]string{"COORDD_ELECTION_TIMEOUT": "x"},
			args: []string{"--election-timeout", "2s"}, want: 2 * time.Second,
		},
		{
			name: "invalid variable", env: map[string]string{"COORDD_ELECTION_TIMEOUT": "soon"},
			err: `COORDD_ELECTION_TIMEOUT="soon"`,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			for k, v := range c.env {
				t.Setenv(k, v)
			}
			fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
			got := fs.Duration("election-timeout", time.Second, "")
			BindEnv(fs)
			if err := fs.Parse(c.args); err != nil {
				t.Fatal(err)
			}
			err := flagset.ApplyEnv(fs)
			if c.err != "" {
				if err == nil || !strings.Contains(err.Error(), c.err) {
					t.Fatalf("got %v, want an error that names %s", err, c.err)
				}
				return
			}
			if err != nil || *got != c.want {
				t.Errorf("got %v and %v, want %v", *got, err, c.want)
			}
		})
	}
}

func TestAddressListParsing(t *testing.T) {
	for _, c := range []struct{ in, want string }{
		{"127.0.0.1:7420", "127.0.0.1:7420"},
		{"a:1, b:2 ,[::1]:3", "a:1,b:2,[::1]:3"},
		{":7420", "error"},
		{"a:0", "error"},
		{"", "error"},
		{"a:1,", "error"},
		{"host", "error"},
		{"host:http", "error"},
		{"host:70000", "error"},
		{"host:-1", "error"},
	} {
		var a flagset.Addresses
		err := a.Set(c.in)
		got := a.String()
		if err != nil {
			got = "error"
		}
		if got != c.want {
			t.Errorf("%q: got %s (%v), want %s", c.in, got, err, c.want)
		}
	}
	list := flagset.Addresses{"default:1"}
	if err := errors.Join(list.Set("a:1"), list.Set("b:2")); err != nil || list.String() != "b:2" {
		t.Errorf("got %v (%v), want the later one to replace the earlier", list, err)
	}
}

func TestWaitFlag(t *testing.T) {
	for in, want := range map[string]string{"0": "0s", "0s": "0s", "30s": "30s", "forever": "forever"} {
		var w WaitFlag
		if err := w.Set(in); err != nil || w.String() != want {
			t.Errorf("%s: got %v, %v, want %s", in, &w, err, want)
		}
	}
}
