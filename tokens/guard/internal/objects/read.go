package objects

import (
	"fmt"
	"io"

	"github.com/coordd/coordd/tokens/guard"
)

// Read reads an object into memory, or returns a *guard.InvalidError if it exceeds limit bytes.
// size is the length that the store reported, or nil.
func Read(object string, r io.Reader, size *int64, limit int64) ([]byte, error) {
	tooLarge := &guard.InvalidError{Field: "object", Value: object, Want: fmt.Sprintf("at most %d bytes", limit)}
	if size != nil && *size > limit {
		return nil, tooLarge
	}
	content, err := io.ReadAll(io.LimitReader(r, limit+1))
	switch {
	case err != nil:
		return nil, err
	case int64(len(content)) > limit:
		return nil, tooLarge
	}
	return content, nil
}
