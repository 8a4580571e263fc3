//go:build ignore

// Openapi converts the output of protoc-gen-openapiv2 to OpenAPI 3, and adds the schema of the gateway's
// errors. It reads standard input and writes standard output. Its dependencies are pinned in openapi.mod.
package main

import (
	"encoding/json"
	"log"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/getkin/kin-openapi/openapi2"
	"github.com/getkin/kin-openapi/openapi2conv"
	"github.com/getkin/kin-openapi/openapi3"
)

func main() {
	var source openapi2.T
	if err := json.NewDecoder(os.Stdin).Decode(&source); err != nil {
		log.Fatal(err)
	}

	doc, err := openapi2conv.ToV3(&source)
	if err != nil {
		log.Fatal(err)
	}

	describeErrors(doc)
	allowNullMessages(doc.Components.Schemas)

	out := json.NewEncoder(os.Stdout)
	out.SetIndent("", "  ")
	if err := out.Encode(doc); err != nil {
		log.Fatal(err)
	}
}

// describeErrors replaces coordd.v1.Status with the body that the gateway derives from it.
func describeErrors(doc *openapi3.T) {
	schemas := doc.Components.Schemas
	schemas["Error"] = errorSchema(schemas["v1.Status"].Value.Properties).NewRef()
	delete(schemas, "v1.Status")
	delete(schemas, "Code")

	body := &openapi3.SchemaRef{Ref: "#/components/schemas/Error"}
	for _, path := range doc.Paths.Map() {
		for _, operation := range path.Operations() {
			operation.Responses.Default().Value.WithJSONSchemaRef(body)
		}
	}
}

func errorSchema(status openapi3.Schemas) *openapi3.Schema {
	code := openapi3.NewStringSchema()
	for _, name := range status["code"].Value.Enum {
		if name != "CODE_UNSPECIFIED" {
			code.Enum = append(code.Enum, strings.TrimPrefix(name.(string), "CODE_"))
		}
	}

	details := openapi3.NewSchema()
	for _, name := range slices.Sorted(maps.Keys(status)) {
		if isMessage(status[name]) {
			details.AnyOf = append(details.AnyOf, status[name])
		}
	}

	fields := openapi3.NewObjectSchema().WithRequired([]string{"code", "message", "details"})
	fields.Properties = openapi3.Schemas{
		"code":      code.NewRef(),
		"message":   status["reason"],
		"details":   details.NewRef(),
		"cause":     status["cause"],
		"next_step": status["next_step"],
	}
	return openapi3.NewObjectSchema().WithProperty("error", fields).WithRequired([]string{"error"})
}

// allowNullMessages marks message fields as nullable, because the gateway sends null for an unset one.
func allowNullMessages(schemas openapi3.Schemas) {
	for _, schema := range schemas {
		for name, field := range schema.Value.Properties {
			if isMessage(field) {
				nullable := openapi3.Schema{Nullable: true, AllOf: openapi3.SchemaRefs{field}}
				schema.Value.Properties[name] = nullable.NewRef()
			}
		}
	}
}

func isMessage(field *openapi3.SchemaRef) bool {
	return field.Ref != "" && field.Value.Type.Is(openapi3.TypeObject)
}
