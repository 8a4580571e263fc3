// Command coordd is the server and the command-line client of a lease cluster. Run coordd help for
// usage.
package main

import (
	"context"
	"os"

	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
)

func main() {
	supervisor.Hook()
	os.Exit(execute(context.Background(), newRoot(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}
