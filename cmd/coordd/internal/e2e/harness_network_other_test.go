//go:build !linux

package e2e

import (
	"errors"
	"net"
)

// source needs Linux to find the process that owns a connection.
func (n *network) source(net.Conn) (string, error) { return "", errors.ErrUnsupported }
