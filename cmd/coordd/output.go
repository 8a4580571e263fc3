package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"
)

// document is a command's output. It prints as text or as JSON with stable field names.
type document interface{ writeText(w io.Writer) }

// shellDocument is a document that also supports -o shell.
type shellDocument interface {
	document
	writeShell(w io.Writer)
}

// output holds the --output flag.
type output struct{ format choice }

func (o *output) register(cmd *cobra.Command) { o.registerFormats(cmd, "text", "json") }

// registerFormats adds --output with the given formats. The first is the default.
func (o *output) registerFormats(cmd *cobra.Command, formats ...string) {
	o.format = newChoice(formats...)
	cmd.Flags().VarP(&o.format, "output", "o", "output format")
}

func (o *output) json() bool { return o.format.value == "json" }

func (o *output) print(w io.Writer, d document) error {
	var b bytes.Buffer
	switch o.format.value {
	case "json":
		enc := json.NewEncoder(&b)
		enc.SetIndent("", "  ")
		enc.SetEscapeHTML(false)
		if err := enc.Encode(d); err != nil {
			return fmt.Errorf("print: %w", err)
		}
	case "shell":
		d.(shellDocument).writeShell(&b)
	default:
		d.writeText(&b)
	}
	if _, err := w.Write(b.Bytes()); err != nil {
		return fmt.Errorf("print: %w", err)
	}
	return nil
}

// writeFields writes alternating labels and values in two columns. It omits empty values and quotes
// unprintable ones.
func writeFields(w io.Writer, pairs ...string) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	defer t.Flush()
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			fmt.Fprintf(t, "%s\t%s\n", pairs[i], printable(pairs[i+1]))
		}
	}
}

// printable quotes s if it has unprintable characters, so that text from other clients cannot
// control the terminal.
func printable(s string) string {
	if !utf8.ValidString(s) || strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return strconv.Quote(s)
	}
	return s
}
