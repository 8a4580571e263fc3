// Package uicmd implements coordd ui, which serves the status page on the operator's machine.
package uicmd

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/transport"
)

// Limits on the browser's connections, and on the shutdown.
const (
	requestTimeout = 30 * time.Second
	closeTimeout   = 2 * time.Second
)

// NewUI returns the ui command.
func NewUI() *cobra.Command {
	var o options
	cmd := &cobra.Command{
		Use:   "ui",
		Short: "Open the status page in a browser",
		Long: `Serves the status page on a loopback port until it is interrupted, and opens it in
your browser. It reads from any member with your credentials, so the browser needs
no certificate or token. It cannot change anything in the cluster.

The link contains a secret, which keeps out web sites and other users of this
machine. If no browser opens, paste the link into one. Do not pass it to a command,
because other users can see command lines.`,
		Example: `  coordd ui --config cluster/clients/ops/coordd.yaml
  coordd ui --no-browser    # only print the link`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}

	cmd.Flags().BoolVar(&o.noBrowser, "no-browser", false, "print the link without opening it")
	return o.call.Register(cmd)
}

type options struct {
	call      cli.ClientCall
	noBrowser bool
}

func (o *options) run(cmd *cobra.Command) error {
	conn, err := o.call.Dial()
	if err != nil {
		return err
	}
	defer conn.Close()

	// A wrong address or certificate is easier to act on here than in the browser.
	err = cli.Retry(cmd.Context(), o.call.Timeout, "--timeout", func(ctx context.Context) error {
		if _, err := conn.Status(ctx, ""); err != nil {
			return err
		}
		return cli.CheckAddrs(ctx, conn)
	})
	if err != nil {
		return err
	}

	return o.serve(cmd, conn)
}

// serve serves the page until a signal arrives.
func (o *options) serve(cmd *cobra.Command, conn *transport.Conn) error {
	ctx, stop := cli.NotifyShutdown(cmd.Context())
	defer stop()

	page, err := newPage(conn)
	if err != nil {
		return err
	}
	defer page.close()

	// At a fixed port, another user could have left a service worker in the browser, which would see the secret.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}

	guard := guard{secret: rand.Text(), next: page}
	server := &http.Server{Handler: guard, ReadTimeout: requestTimeout, WriteTimeout: requestTimeout}
	defer server.Close()

	failed := make(chan error, 1)
	go func() { failed <- server.Serve(listener) }()

	link := fmt.Sprintf("http://%s/%s/ui/", listener.Addr(), guard.secret)
	if !o.noBrowser {
		cleanUp, err := openBrowser(link)
		if err != nil {
			fmt.Fprintf(cmd.ErrOrStderr(), "coordd: cannot open a browser: %v; paste the link into one\n", err)
		} else {
			defer cleanUp()
		}
	}

	if err := o.call.Print(cmd.OutOrStdout(), linkView{link}); err != nil {
		return err
	}

	select {
	case <-ctx.Done():
		return nil
	case err := <-failed:
		return err
	}
}

// linkView is the output of coordd ui.
type linkView struct {
	URL string `json:"url"`
}

func (v linkView) WriteText(w io.Writer) {
	fmt.Fprintln(w, "Status page:", v.URL)
	fmt.Fprintln(w, "If no browser opens, paste this link into one. Keep it private. Ctrl-C stops the page.")
}
