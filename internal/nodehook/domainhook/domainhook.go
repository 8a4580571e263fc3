// Package domainhook lets a client request domains for a member in its own process. Package client
// cannot name the member's type, because it must not depend on package node.
package domainhook

// Requester is the part of node.Domains that a client uses.
type Requester interface {
	Request(domain string) error
	Withdraw(domain string)
}

// Of returns the Requester of a client's backend, or nil unless that is a node. Package node assigns
// it during initialization.
var Of = func(backend any) Requester { return nil }
