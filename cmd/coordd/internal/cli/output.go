package cli

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/internal/config/flagset"
)

// Document is a command's output. It prints as text or as JSON with stable field names.
type Document interface{ WriteText(w io.Writer) }

// shellDocument is a document that also supports -o shell.
type shellDocument interface {
	Document
	WriteShell(w io.Writer)
}

// Output holds the --output flag.
type Output struct{ Format flagset.Choice }

// Register adds --output with the formats text and json, and returns cmd.
func (o *Output) Register(cmd *cobra.Command) *cobra.Command {
	o.RegisterFormats(cmd, "text", "json")
	return cmd
}

// RegisterFormats adds --output with the given formats. The first is the default.
func (o *Output) RegisterFormats(cmd *cobra.Command, formats ...string) {
	o.Format = flagset.NewChoice(formats...)
	cmd.Flags().VarP(&o.Format, "output", "o", "output format")
}

func (o *Output) JSON() bool { return o.Format.Value == "json" }

// Print writes d in the selected format, with a single write.
func (o *Output) Print(w io.Writer, d Document) error {
	var b bytes.Buffer
	switch o.Format.Value {
	case "json":
		enc := json.NewEncoder(&b)
		enc.SetIndent("", "  ")
		enc.SetEscapeHTML(false)
		if err := enc.Encode(d); err != nil {
			return fmt.Errorf("print: %w", err)
		}
	case "shell":
		d.(shellDocument).WriteShell(&b)
	default:
		d.WriteText(&b)
	}
	if _, err := w.Write(b.Bytes()); err != nil {
		return fmt.Errorf("print: %w", err)
	}
	return nil
}

// WriteFields writes alternating labels and values in two columns. It omits empty values and quotes
// unprintable ones.
func WriteFields(w io.Writer, pairs ...string) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	defer t.Flush()
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			fmt.Fprintf(t, "%s\t%s\n", pairs[i], Printable(pairs[i+1]))
		}
	}
}

// Printable quotes s if it has unprintable characters, so that text from other clients cannot
// control the terminal.
func Printable(s string) string {
	if !utf8.ValidString(s) || strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return strconv.Quote(s)
	}
	return s
}

// ShellQuote quotes s as one POSIX shell word.
func ShellQuote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

// IsTerminal reports whether a reader or writer is a terminal.
func IsTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ)
	return err == nil
}

// WriteTable writes a tab-separated header and a row for each item. It quotes unprintable cells.
func WriteTable[T any](w io.Writer, head string, items []T, row func(T) []string) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	defer t.Flush()
	fmt.Fprintln(t, head)
	for _, item := range items {
		cells := row(item)
		for j := range cells {
			cells[j] = Printable(cells[j])
		}
		fmt.Fprintln(t, strings.Join(cells, "\t"))
	}
}

// OptionalTime returns t in UTC, or nil if t is zero.
func OptionalTime(t time.Time) *time.Time {
	if t.IsZero() {
		return nil
	}
	return new(t.UTC())
}

// PrintLines returns a function that prints documents unbuffered, as text or JSON Lines.
func PrintLines[D Document](w io.Writer, asJSON bool) func(D) error {
	enc := json.NewEncoder(w)
	enc.SetEscapeHTML(false)
	return func(v D) (err error) {
		if asJSON {
			err = enc.Encode(v)
		} else {
			var b bytes.Buffer
			v.WriteText(&b)
			_, err = w.Write(b.Bytes())
		}
		if err != nil {
			return fmt.Errorf("print: %w", err)
		}
		return nil
	}
}

// PromptFor prints a question and reports whether the user typed word.
func PromptFor(in io.Reader, out io.Writer, question, word string) bool {
	fmt.Fprint(out, question)
	line, _ := bufio.NewReader(in).ReadString('\n') // a read error shows up as a mismatch
	return strings.TrimSpace(line) == word
}

func Milliseconds(ms uint32) time.Duration { return time.Duration(ms) * time.Millisecond }
