// Package transporthook keeps rule switches out of package transport's public API.
package transporthook

import "github.com/coordd/coordd/internal/protocol/rules"

// SetRules sets the rule switches of a *transport.Conn before its first use. Package transport
// assigns it during initialization.
var SetRules func(conn any, set rules.Set)
