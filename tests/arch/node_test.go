package arch

import (
	"go/ast"
	"go/token"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// Node keeps the lifecycle and the public API. Everything else belongs to one of its parts.
func TestNodeIsSplitIntoParts(t *testing.T) {
	files, _ := filepath.Glob(filepath.Join(root(t), "node", "*.go"))
	fset, methods := token.NewFileSet(), 0
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		ast.Inspect(parse(t, fset, name), func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.StructType:
				for _, f := range n.Fields.List {
					if typeName(f.Type) == "Node" {
						t.Errorf("%s: a part refers to Node: give it the parts that it needs", fset.Position(f.Pos()))
					}
				}
			case *ast.FuncDecl:
				if n.Recv != nil && typeName(n.Recv.List[0].Type) == "Node" {
					methods++
					if !regexp.MustCompile(`^node(_api)?\.go$`).MatchString(filepath.Base(name)) {
						t.Errorf("%s: a method of Node is in the file of another type", fset.Position(n.Pos()))
					}
				}
			}
			return true
		})
	}
	if methods == 0 || methods > 50 {
		t.Errorf("Node has %d methods, want at most 50", methods)
	}
}

// typeName returns the name of a local type or of a pointer to one.
func typeName(e ast.Expr) string {
	if star, ok := e.(*ast.StarExpr); ok {
		e = star.X
	}
	if name, ok := e.(*ast.Ident); ok {
		return name.Name
	}
	return ""
}
