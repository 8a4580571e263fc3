// Package syncbuf collects the output of concurrent code in tests.
package syncbuf

import (
	"strings"
	"sync"
)

// Buffer is an io.Writer that is safe for concurrent use. The zero value is empty.
type Buffer struct {
	mu sync.Mutex // guards b
	b  strings.Builder
}

func (b *Buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

// String returns all that was written.
func (b *Buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
}
