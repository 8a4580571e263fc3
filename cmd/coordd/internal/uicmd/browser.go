package uicmd

import (
	"errors"
	"fmt"
	"html"
	"os"
	"os/exec"
	"runtime"
	"syscall"
)

// openBrowser starts the user's browser without waiting for it. Other users can see command lines,
// so the browser gets a private file that redirects to link. cleanUp deletes that file.
func openBrowser(link string) (cleanUp func(), err error) {
	file, err := os.CreateTemp("", "coordd-ui-*.html")
	if err != nil {
		return nil, err
	}

	cleanUp = func() { os.Remove(file.Name()) }

	const redirect = `<!doctype html><title>coordd</title><meta http-equiv="refresh" content="0; url=%s">`
	_, err = fmt.Fprintf(file, redirect, html.EscapeString(link))
	if err := errors.Join(err, file.Close()); err != nil {
		cleanUp()
		return nil, err
	}

	opener := "xdg-open"
	if runtime.GOOS == "darwin" {
		opener = "open"
	}

	cmd := exec.Command(opener, file.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // Ctrl-C must not close the browser
	if err := cmd.Start(); err != nil {
		cleanUp()
		return nil, err
	}

	go cmd.Wait()

	return cleanUp, nil
}
