// Package transport loads TLS credentials, and connects to a coordd cluster over gRPC.
//
// Most applications need only [LoadTLS] or [LoadTokenTLS] from here, and let package client dial:
//
//	creds, err := transport.LoadTLS("client.pem", "client-key.pem", "ca.pem")
//	if err != nil {
//		return err
//	}
//	c, err := client.Dial(addrs, client.WithTLS(creds))
//
// # Credentials
//
// A client identifies itself with a certificate ([LoadTLS]) or with an OIDC token ([LoadTokenTLS]).
// An embedded member needs a member certificate from LoadTLS in its node.Config. Both functions
// read their files again when those change, so rotation needs no restart. [TLS.Status] reports when
// a certificate expires, and why a new one was not loaded.
//
// # Connections
//
// A [Conn], from [Dial], is the layer below package client. It finds the node that can serve each
// call, follows redirects, and moves to another member after a failure. It does not renew leases or
// track their deadlines. Use it directly for tools that only read, such as one that reports
// [Conn.Status].
//
// [NewClientConn] connects to a single node, for the generated gRPC clients in transport/api.
// A [Network] replaces TCP, for example with a tunnel or an in-memory network in tests.
//
// # Errors
//
// Errors match those of package leases. In particular, [leases.ErrUnavailable] means that a request
// may be repeated, and [leases.ErrUnknownOutcome] means that it may have taken effect. [ErrTLS] and
// [ErrNoServer] identify two common mistakes in a configuration.
package transport
