// Package errs builds errors of the form "cause; next step". The next step stays apart from the
// cause, so that an error that quotes others can state each cause once and end with one step.
package errs

import (
	"cmp"
	"fmt"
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

// Errorf returns an error with the formatted text that matches match, which may be nil. It does not
// match the errors among args. It quotes only their causes, and ends with their first next step.
func Errorf(match error, format string, args ...any) error {
	e := &textError{cause: fmt.Sprintf(format, args...), match: match}
	for _, arg := range args {
		if err, ok := arg.(error); ok {
			cause, next := Split(err)
			e.cause, e.next = strings.Replace(e.cause, err.Error(), cause, 1), cmp.Or(e.next, next)
		}
	}
	return e
}

// Advise wraps err and replaces its next step.
func Advise(err error, next string) error {
	cause, _ := Split(err)
	return &textError{cause, next, err}
}

// Suggest wraps err and adds a next step if it has none.
func Suggest(err error, next string) error {
	cause, own := Split(err)
	return &textError{cause, cmp.Or(own, next), err}
}

// Split returns err's text without its next step, and that step, which may be empty.
func Split(err error) (cause, next string) {
	cause, next = err.Error(), nextStep(err)
	if before, after, ok := strings.Cut(cause, "; "+next); ok && next != "" {
		return before + after, next
	}
	return cause, "" // a wrapper may have replaced the text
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
