package leases

import (
	"strings"
	"unicode"
	"unicode/utf8"
)

// MaxDomain is the maximum length of a domain in bytes, including its "@".
const MaxDomain = 64

// DomainOf returns the domain of a delegated name or prefix: "@jobs" for "@jobs/42" and "@jobs/".
// It returns "" for anything else, including a domain itself, which is a replicated lease.
//
// One member, the delegate, grants all names in a domain from its own memory. That is much faster
// than replication, but the leases end if the delegate crashes.
func DomainOf(name string) string {
	if name == "" || name[0] != '@' {
		return ""
	}
	return name[:max(strings.IndexByte(name, '/'), 0)]
}

// IsDomain reports whether s is a domain: "@" and 1 to 63 letters, digits, "-", "_" and ".".
func IsDomain(s string) bool {
	if len(s) < 2 || len(s) > MaxDomain || s[0] != '@' {
		return false
	}
	for _, c := range []byte(s[1:]) {
		if !('a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '-' || c == '_' || c == '.') {
			return false
		}
	}
	return true
}

const wantDomain = `a domain of 1 to 63 letters, digits, "-", "_" and "." after the @`

// ValidateDomain returns an *InvalidError unless IsDomain(s).
func ValidateDomain(s string) error {
	if !IsDomain(s) {
		return Invalidf("domain", truncate(s, 40), "%s, as in @jobs", wantDomain)
	}
	return nil
}

// ValidateName returns an *InvalidError unless name is 1 to MaxName bytes of printable UTF-8. A
// name that starts with "@" must be a domain ("@jobs") or a name in one ("@jobs/42").
func ValidateName(name string) error {
	if name == "" || len(name) > MaxName || !printable(name) {
		return Invalidf("name", truncate(name, 40), "1 to %d bytes of printable UTF-8", MaxName)
	}
	if domain, rest, slash := strings.Cut(name, "/"); name[0] == '@' && (!IsDomain(domain) || slash && rest == "") {
		return Invalidf("name", truncate(name, 40), "%s and a name after the /, as in @jobs/42", wantDomain)
	}
	return nil
}

// ValidateAcquirable is like ValidateName, but rejects a domain, which only members can hold.
func ValidateAcquirable(name string) error {
	if IsDomain(name) {
		return Invalidf("name", name, "a name in the domain, such as %s/42", name)
	}
	return ValidateName(name)
}

// ValidatePart is like ValidateName for a prefix or page cursor, which may be empty or incomplete.
func ValidatePart(field, s string) error {
	if len(s) > MaxName || !printable(s) {
		return Invalidf(field, truncate(s, 40), "at most %d bytes of printable UTF-8", MaxName)
	}
	if domain, _, _ := strings.Cut(s, "/"); len(s) > 1 && s[0] == '@' && !IsDomain(domain) {
		return Invalidf(field, truncate(s, 40), "%s, as in @jobs/", wantDomain)
	}
	return nil
}

func printable(s string) bool {
	ascii := true
	for _, c := range []byte(s) {
		ascii = ascii && ' ' <= c && c <= '~'
	}
	if ascii { // fast path
		return true
	}
	return utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}
