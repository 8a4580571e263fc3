package deploytest

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// browserTimeout limits each command and each wait for a condition.
const browserTimeout = 45 * time.Second

// browser drives one tab of headless Chromium through the DevTools protocol. It is not safe for
// concurrent use.
type browser struct {
	t        *testing.T
	commands *os.File
	replies  *os.File
	reader   *bufio.Reader
	lastID   int
	session  string
	errors   []string // from the console, not yet checked
}

type params = map[string]any

func startBrowser(t *testing.T) *browser {
	t.Helper()
	commandsR, commandsW, err := os.Pipe()
	must(t, err)
	repliesR, repliesW, err := os.Pipe()
	must(t, err)
	profile := t.TempDir()
	args := []string{
		"chromium", "--headless", "--remote-debugging-pipe", "--user-data-dir=" + profile, "--no-first-run",
		"--disable-gpu",
		"--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync",
		"--disable-dev-shm-usage", "--hide-scrollbars", "--no-proxy-server",
		"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
	}
	if os.Geteuid() == 0 {
		args = append(args, "--no-sandbox")
	}
	cmd := command(t.Context(), nil, args...)
	cmd.ExtraFiles = []*os.File{commandsR, repliesW}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // its helpers would keep writing to the profile
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	must(t, cmd.Start())
	commandsR.Close()
	repliesW.Close()
	t.Cleanup(func() {
		_ = cmd.Wait()
		commandsW.Close()
		repliesR.Close()
	})

	b := &browser{t: t, commands: commandsW, replies: repliesR, reader: bufio.NewReader(repliesR)}
	var tab struct{ TargetID, SessionID string }
	b.call("Target.createTarget", params{"url": "about:blank"}, &tab)
	b.call("Target.attachToTarget", params{"targetId": tab.TargetID, "flatten": true}, &tab)
	b.session = tab.SessionID
	for _, domain := range []string{"Page", "Runtime", "Log"} {
		b.call(domain+".enable", params{}, nil)
	}
	return b
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// call sends a command and decodes its result, and records the errors that arrive meanwhile.
func (b *browser) call(method string, p params, result any) {
	b.t.Helper()
	b.lastID++
	request := params{"id": b.lastID, "method": method, "params": p}
	if b.session != "" {
		request["sessionId"] = b.session
	}
	data, err := json.Marshal(request)
	must(b.t, err)
	_, err = b.commands.Write(append(data, 0))
	must(b.t, err)
	must(b.t, b.replies.SetReadDeadline(time.Now().Add(browserTimeout)))
	for {
		data, err := b.reader.ReadBytes(0)
		if err != nil {
			b.t.Fatalf("%s: no reply from Chromium: %v", method, err)
		}
		var m struct {
			ID            int
			Method        string
			Result, Error json.RawMessage
			Params        struct {
				Type  string
				Entry struct{ Level, Text, URL string }
			}
		}
		must(b.t, json.Unmarshal(data[:len(data)-1], &m))
		switch entry := m.Params.Entry; {
		case m.Method == "Page.javascriptDialogOpening":
			b.t.Fatalf("the page opened a dialog: %s", data)
		case m.Method == "Runtime.exceptionThrown", m.Method == "Runtime.consoleAPICalled" && m.Params.Type == "error":
			b.errors = append(b.errors, string(data))
		case entry.Level == "error":
			b.errors = append(b.errors, entry.Text+" "+entry.URL)
		case m.ID != b.lastID:
		case m.Error != nil:
			b.t.Fatalf("%s: %s", method, m.Error)
		default:
			if result != nil {
				must(b.t, json.Unmarshal(m.Result, result))
			}
			return
		}
	}
}

// eval returns the value of a JavaScript expression, or nil if it throws. The expression may use
// $(selector) for an element, all(selector) for an array, and text(selector) for visible text.
func (b *browser) eval(expression string) any {
	b.t.Helper()
	const helpers = `const $ = s => document.querySelector(s), all = s => [...document.querySelectorAll(s)],
		text = s => all(s).filter(e => e.checkVisibility()).map(e => e.innerText).join("\n");`
	var reply struct{ Result struct{ Value any } }
	b.call("Runtime.evaluate",
		params{"expression": "{" + helpers + expression + "}", "returnByValue": true, "awaitPromise": true}, &reply)
	return reply.Result.Value
}

// wait waits until a JavaScript expression is true.
func (b *browser) wait(format string, args ...any) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.t.Context(), browserTimeout)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for expression := fmt.Sprintf(format, args...); b.eval(expression) != true; <-tick.C {
		if ctx.Err() != nil {
			b.t.Fatalf("timed out waiting for %s\nconsole: %q\npage:\n%v", expression, b.errors, b.eval(`text("body")`))
		}
	}
}

func (b *browser) waitText(selector, want string) {
	b.t.Helper()
	b.wait(`text(%q).includes(%q)`, selector, want)
}

// checkConsole reports the console errors since the last check, except those that contain one of
// the expected strings. Chromium itself logs an error for every failed request.
func (b *browser) checkConsole(expected ...string) {
	b.t.Helper()
	b.eval("0")
next:
	for _, e := range b.errors {
		for _, s := range expected {
			if strings.Contains(e, s) {
				continue next
			}
		}
		b.t.Errorf("console error: %s", e)
	}
	b.errors = nil
}

// press presses Tab, Enter, Escape, ArrowLeft or the key of one character.
func (b *browser) press(key string) {
	b.t.Helper()
	event := params{
		"type": "keyDown", "key": key,
		"windowsVirtualKeyCode": map[string]int{"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37}[key],
	}
	if key == "Enter" {
		event["text"] = "\r"
	} else if len(key) == 1 {
		event["text"] = key
	}
	b.call("Input.dispatchKeyEvent", event, nil)
	b.call("Input.dispatchKeyEvent", params{"type": "keyUp", "key": key}, nil)
}

// tabTo presses Tab until an element that matches selector has the focus.
func (b *browser) tabTo(selector string) {
	b.t.Helper()
	for range 20 {
		if b.press("Tab"); b.eval(fmt.Sprintf(`document.activeElement.matches(%q)`, selector)) == true {
			return
		}
	}
	b.t.Fatalf("Tab does not reach %s", selector)
}

// fill replaces the text of the focused field.
func (b *browser) fill(text string) {
	b.t.Helper()
	b.eval(`document.activeElement.select()`)
	b.call("Input.insertText", params{"text": text}, nil)
}

// display sets the window's size in pixels, and the color scheme.
func (b *browser) display(width, height int, scheme string) {
	b.t.Helper()
	b.call("Emulation.setDeviceMetricsOverride",
		params{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false}, nil)
	b.call("Emulation.setEmulatedMedia",
		params{"features": []params{{"name": "prefers-color-scheme", "value": scheme}}}, nil)
}

// screenshot saves the window in the directory that COORDD_TEST_SCREENSHOTS names, if any.
func (b *browser) screenshot(name string) {
	b.t.Helper()
	if dir := os.Getenv("COORDD_TEST_SCREENSHOTS"); dir != "" {
		var reply struct{ Data []byte }
		b.call("Page.captureScreenshot", params{}, &reply)
		must(b.t, os.MkdirAll(dir, 0o755))
		must(b.t, os.WriteFile(filepath.Join(dir, name+".png"), reply.Data, 0o644))
	}
}
