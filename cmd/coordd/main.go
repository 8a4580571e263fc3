// Command coordd is the server and the command-line client of a lease cluster.
package main

import "github.com/coordd/coordd/cmd/coordd/internal/app"

func main() { app.Main() }
