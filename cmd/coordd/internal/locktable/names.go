// Package locktable reads a conventional DynamoDB lock table: one item per lock with its holder,
// expiry time and fencing token, plus a counter item that issues the tokens. It finds the token
// that a cluster must exceed to replace the table, and any obstacles. It never writes.
package locktable

// Names holds the table's attribute names and the key of its counter item.
type Names struct {
	Key     string // the lock's name, which is the table's only key
	Session string // the holder; optional in an item
	Expiry  string // Unix time in seconds or finer; an item without it never expires
	Token   string // the fencing token

	Generator string // key of the counter item; empty if there is none
	Counter   string // attribute of the counter item with the last issued token
}

// DefaultNames returns the most commonly used names.
func DefaultNames() Names {
	return Names{
		Key: "LockKey", Session: "SessionId", Expiry: "ExpirationTime", Token: "FencingToken",
		Generator: "FencingTokenGenerator", Counter: "TokenValue",
	}
}

// Item maps attribute names to values.
type Item map[string]Value

// Value is an attribute value. Locks use only numbers and strings.
type Value struct {
	Type string // DynamoDB type: N, S, BOOL, …
	Text string // the string, or the number in decimal
}
