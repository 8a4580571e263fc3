// Package wire holds what both ends of a connection share: message limits, conversions between Go
// types and protobuf messages, and the mapping between errors and status codes.
//
// The To functions encode. The From functions decode and validate, because their input comes from
// the network.
package wire

import (
	"time"

	"github.com/coordd/coordd/vclock/checkpoints"
)

// Connection timing. Clients ping less often than the server permits, or it would disconnect them.
const (
	ConnectTimeout  = 5 * time.Second
	ClientPing      = 10 * time.Second // the minimum that gRPC allows
	ServerPing      = 5 * time.Second
	PingTimeout     = 5 * time.Second
	MinPingInterval = ClientPing / 2

	// ResponseMargin is how long before a call's deadline the server reports a partial result.
	ResponseMargin = 200 * time.Millisecond
)

// UserAgent starts the gRPC user agent of package transport. It tells a node that the caller follows
// redirects. Members send it too, so a call is forwarded at most once.
const UserAgent = "coordd-transport"

// ForwardHeader is the gRPC header that asks a node to forward a call instead of redirecting it.
const ForwardHeader = "coordd-forward"

// ForwardIfBusy is the value of ForwardHeader that lets a node queue and forward a new session if many
// clients are reconnecting. The value "true" always forwards.
const ForwardIfBusy = "if-busy"

// NewClientHeader is the gRPC header of a session that has no lease yet, so that a full member may refuse it.
const NewClientHeader = "coordd-new-client"

// CallerHeader is the gRPC header in which a member names the client that it calls for. Its two values
// are the client's subject and address.
const CallerHeader = "coordd-caller-bin"

// Limits of one session stream.
const (
	MaxCalls  = 512   // calls per message
	MaxRenews = 256   // renew and reclaim calls in progress
	MaxEvents = 16384 // unread events; further ones are dropped
)

// Sizes in bytes. A sender stops adding to a message at FullMessage, so the last part may exceed
// it: a renewal of 1024 leases takes up to 0.6 MB, and its response up to 2.7 MB.
const (
	FullMessage  = 256 << 10
	MaxRequest   = 1 << 20
	MaxResponse  = 4 << 20
	MaxToken     = 16 << 10 // an OIDC token
	MaxHeaders   = MaxToken + 4<<10
	StreamWindow = 1 << 20 // HTTP/2 flow control
	ConnWindow   = 4 << 20

	// Checkpoints need larger messages. Each side of a partition may create MaxSiblings versions.
	MaxPutRequest         = checkpoints.MaxValue + MaxRequest
	MaxCheckpointResponse = (2*checkpoints.MaxSiblings + 1) * (checkpoints.MaxValue + 1<<10)
)
