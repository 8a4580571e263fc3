package items

import (
	"fmt"
	"regexp"

	"github.com/coordd/coordd/tokens/guard"
)

// DefaultField is the default name of the token field.
const DefaultField = "last_fencing_token"

const maxField = 64

var fieldName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// ValidateField checks that name is an ASCII identifier of at most 64 bytes, so that stores can put
// it into requests without escaping.
func ValidateField(name string) error {
	if len(name) > maxField || !fieldName.MatchString(name) {
		return guard.Invalidf("field", fmt.Sprintf("%.40s", name),
			"a letter or _, then letters, digits and _, at most %d bytes", maxField)
	}
	return nil
}

// MetaFields returns the names of the scope and write ID fields: last_fencing_scope and
// last_fencing_write for DefaultField, and otherwise field plus _scope and _write.
func MetaFields(field string) (scope, write string) {
	if field == DefaultField {
		field = "last_fencing"
	}
	return field + "_scope", field + "_write"
}
