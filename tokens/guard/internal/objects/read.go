package objects

import (
	"fmt"
	"io"

	"github.com/coordd/coordd/tokens/guard"
)

// Read reads an object as a whole. Where the store has told its size (else nil) an object of
// more than most bytes is not read at all, and of any other not more than that: it is an
// *guard.InvalidError.
func Read(object string, r io.Reader, size *int64, most int64) ([]byte, error) {
	tooLarge := &guard.InvalidError{Field: "object", Value: object, Want: fmt.Sprintf("at most %d bytes: it is read as a whole", most)}
	if size != nil && *size > most {
		return nil, tooLarge
	}
	content, err := io.ReadAll(io.LimitReader(r, most+1))
	switch {
	case err != nil:
		return nil, err
	case int64(len(content)) > most:
		return nil, tooLarge
	}
	return content, nil
}
