package arch

import (
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"regexp"
	"strings"
	"testing"
)

// notSupported lists the packages that can be imported, but are not for applications.
const notSupported patterns = "fsm cmd/... examples/... scripts/... tests/..."

var internalType = regexp.MustCompile(regexp.QuoteMeta(module) + `(/\w+)*/internal(/\w+)*\.\w+`)

// An application cannot name an internal type, and pkgsite does not link to one. A public alias solves
// the first problem, so the test allows it. Its comment must describe the fields or values.
func TestPublicAPIHasNoInternalTypes(t *testing.T) {
	public := map[string][]string{}
	for _, path := range strings.Fields(string(goList(t, "./..."))) {
		dir := strings.TrimPrefix(path, module+"/")
		if !notSupported.match(dir) && !strings.Contains(path+"/", "/internal/") {
			public[dir] = nil
		}
	}

	exports := exported(t, public)
	imports := importer.ForCompiler(token.NewFileSet(), "gc", func(path string) (io.ReadCloser, error) {
		return os.Open(exports[path])
	})

	for dir := range public {
		pkg, err := imports.Import(module + "/" + dir)
		if err != nil {
			t.Fatal(err)
		}

		for _, name := range pkg.Scope().Names() {
			for _, typ := range visibleTypes(pkg.Scope().Lookup(name)) {
				if found := internalType.FindString(typ.String()); found != "" {
					t.Errorf("%s.%s mentions %s: define a public type, or unexport it", dir, name, found)
				}
			}
		}
	}
}

// visibleTypes returns the types that the documentation of obj shows, with its fields and methods.
func visibleTypes(obj types.Object) []types.Type {
	if !obj.Exported() {
		return nil
	}

	typeName, isType := obj.(*types.TypeName)
	if !isType {
		return []types.Type{obj.Type()}
	}
	if typeName.IsAlias() {
		return nil
	}

	var visible []types.Type
	if fields, ok := obj.Type().Underlying().(*types.Struct); ok {
		for field := range fields.Fields() {
			visible = append(visible, visibleTypes(field)...)
		}
	} else {
		visible = append(visible, obj.Type().Underlying())
	}

	// The method set includes methods promoted from unexported embedded fields.
	for method := range types.NewMethodSet(types.NewPointer(obj.Type())).Methods() {
		visible = append(visible, visibleTypes(method.Obj())...)
	}
	return visible
}
