package topics

import "errors"

// ErrMalformed: what another member sent is not what any release sends. The other errors
// are those of packages leases and peers: ErrInvalid, ErrExhausted, ErrBehind and
// ErrUnavailable, where nothing was changed; ErrUnconfirmed.
var ErrMalformed = errors.New("malformed")
