package items

import (
	"fmt"
	"regexp"

	"github.com/coordd/coordd/tokens/guard"
)

// DefaultField is the name of the token's field, unless an option says another.
const DefaultField = "last_fencing_token"

const maxField = 64

var fieldName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// ValidateField checks the name of the token's field: a letter or _ first, then letters,
// digits and _, at most 64 bytes. Stores put it into requests as it is.
func ValidateField(name string) error {
	if len(name) > maxField || !fieldName.MatchString(name) {
		return &guard.InvalidError{
			Field: "field", Value: clip(name),
			Want: fmt.Sprintf("a letter or _, then letters, digits and _, at most %d bytes", maxField),
		}
	}
	return nil
}

// MetaFields returns the names of the fields for scope and write id that stand beside field:
// last_fencing_scope and last_fencing_write, or field with _scope and _write after it.
func MetaFields(field string) (scope, write string) {
	if field == DefaultField {
		field = "last_fencing"
	}
	return field + "_scope", field + "_write"
}
