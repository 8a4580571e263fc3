// Package arch tests the structure of the repository: allowed imports, deterministic state
// machines, test conventions and documentation links.
package arch
