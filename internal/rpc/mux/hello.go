package mux

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode"

	"github.com/coordd/coordd/leases"
)

// Size limits in bytes. A handshake frame is a 16-bit big-endian length followed by the body.
const (
	maxServerID = 255
	maxHello    = 16 + 16 + 2*(1+maxServerID)
	maxReason   = 1024
)

// Hello opens a Raft connection. It names the recipient, which Raft messages do not, so that a node
// that lost its data cannot respond as its previous incarnation at the same address.
type Hello struct {
	Cluster, Group leases.ID
	To, From       string // server IDs, at most 255 bytes
}

// RejectedError reports that the server rejected a Raft connection.
type RejectedError struct{ Reason string }

func (e *RejectedError) Error() string { return "raft connection rejected: " + e.Reason }

func appendFrame(b, body []byte) []byte {
	return append(binary.BigEndian.AppendUint16(b, uint16(len(body))), body...)
}

func readFrame(r io.Reader, limit int) ([]byte, error) {
	var head [2]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}

	n := int(binary.BigEndian.Uint16(head[:]))
	if n > limit {
		return nil, fmt.Errorf("frame of %d bytes exceeds the limit of %d", n, limit)
	}

	body := make([]byte, n)
	if _, err := io.ReadFull(r, body); err != nil {
		return nil, fmt.Errorf("frame of %d bytes is truncated: %w", n, err)
	}
	return body, nil
}

func (h Hello) encode() ([]byte, error) {
	b := append(append(make([]byte, 0, maxHello), h.Cluster[:]...), h.Group[:]...)
	for _, id := range []string{h.To, h.From} {
		if len(id) > maxServerID {
			return nil, fmt.Errorf("server ID of %d bytes exceeds the limit of %d", len(id), maxServerID)
		}
		b = append(append(b, byte(len(id))), id...)
	}
	return b, nil
}

func decodeHello(b []byte) (Hello, error) {
	var h Hello
	short := errors.New("hello: truncated")
	if len(b) < len(h.Cluster)+len(h.Group) {
		return Hello{}, short
	}

	b = b[copy(h.Cluster[:], b):]
	b = b[copy(h.Group[:], b):]
	for _, id := range []*string{&h.To, &h.From} {
		if len(b) == 0 || len(b)-1 < int(b[0]) {
			return Hello{}, short
		}
		end := 1 + int(b[0])
		*id, b = string(b[1:end]), b[end:]
	}
	if len(b) > 0 {
		return Hello{}, fmt.Errorf("hello: %d trailing bytes", len(b))
	}
	return h, nil
}

func readHello(r io.Reader) (Hello, error) {
	b, err := readFrame(r, maxHello)
	if err != nil {
		return Hello{}, err
	}
	return decodeHello(b)
}

// The first byte of the response to a Hello. A rejection is followed by its reason.
const (
	responseAccepted = 0
	responseRejected = 1
)

func writeResponse(w io.Writer, reason error) error {
	body := []byte{responseAccepted}
	if reason != nil {
		body = append([]byte{responseRejected}, sanitize(reason.Error())...)
	}
	_, err := w.Write(appendFrame(nil, body))
	return err
}

// readResponse returns nil, a *RejectedError or a read error.
func readResponse(r io.Reader) error {
	b, err := readFrame(r, 1+maxReason)
	switch {
	case err != nil:
		return err
	case len(b) == 1 && b[0] == responseAccepted:
		return nil
	case len(b) > 0 && b[0] == responseRejected:
		return &RejectedError{Reason: sanitize(string(b[1:]))}
	}
	return errors.New("malformed response to the handshake")
}

// sanitize returns s as one printable line of at most maxReason bytes.
func sanitize(s string) string {
	s = strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, s[:min(len(s), maxReason)])
	return strings.ToValidUTF8(s[:min(len(s), maxReason)], "")
}
