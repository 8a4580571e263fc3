// Package errs builds errors of the form "cause; next step". The next step stays apart from the
// cause, so that an error that quotes others can state each cause once and end with one step.
package errs

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// adviser is an error whose text ends with "; " and its next step, unless that is empty.
type adviser interface{ NextStep() string }

type textError struct {
	cause, next string
	match       error
}

func (e *textError) Error() string    { return Join(e.cause, e.next) }
func (e *textError) NextStep() string { return e.next }
func (e *textError) Unwrap() error    { return e.match }

// Errorf returns an error with the formatted text that matches match, which may be nil. The part of
// format after its first "; " is the next step. The error does not match the errors among args. It
// quotes only their causes, and the first of their next steps replaces that of format.
func Errorf(match error, format string, args ...any) error {
	cause := fmt.Sprintf(format, args...)
	next := ""
	if head, _, ok := strings.Cut(format, "; "); ok { // never at a semicolon in an argument
		n := min(len(args), strings.Count(head, "%")-2*strings.Count(head, "%%")+strings.Count(head, "%.*"))
		cause, next = Cut(cause, strings.TrimPrefix(cause, fmt.Sprintf(head, args[:n]...)+"; "))
	}

	for _, arg := range slices.Backward(args) {
		if err, ok := arg.(error); ok {
			_, own := Split(err)
			cause, _ = Cut(cause, own)
			next = cmp.Or(own, next)
		}
	}
	return &textError{cause, next, match}
}

// IsAny reports whether err matches one of targets, as errors.Is does.
func IsAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// Advise wraps err and replaces its next step.
func Advise(err error, next string) error {
	cause, _ := Split(err)
	return &textError{cause, next, err}
}

// Split returns err's text without its next step, and that step, which may be empty.
func Split(err error) (cause, next string) { return Cut(err.Error(), nextStep(err)) }

// Cut is Split for an error's text and a known step. It returns no step if text does not have it.
func Cut(text, step string) (cause, next string) {
	if step == "" || !strings.Contains(text, "; "+step) {
		return text, ""
	}
	return strings.ReplaceAll(text, "; "+step, ""), step
}

// Recast returns err as an error that matches only to, and that does not begin by quoting from.
func Recast(err, from, to error) error {
	cause, next := Split(err)
	return &textError{strings.TrimPrefix(cause, from.Error()+": "), next, to}
}

// OneLine returns an error's text on a single line.
func OneLine(err error) string {
	return strings.Join(strings.FieldsFunc(err.Error(), func(r rune) bool { return r == '\n' || r == '\r' }), "; ")
}

// Join reverses Split.
func Join(cause, next string) string {
	if next == "" {
		return cause
	}
	return cause + "; " + next
}

// nextStep returns the first next step in err's tree.
func nextStep(err error) (next string) {
	if a, ok := err.(adviser); ok && a.NextStep() != "" {
		return a.NextStep()
	}
	switch e := err.(type) {
	case interface{ Unwrap() error }:
		return nextStep(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, inner := range e.Unwrap() {
			next = cmp.Or(next, nextStep(inner))
		}
	}
	return next
}
