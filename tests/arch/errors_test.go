package arch

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// errorText marks a use of an error's text that decides nothing, or that a library leaves as the only
// way. Put it, with a reason, on the same line or the line before.
const errorText = "//arch:error-text "

// searches matches the functions of strings, bytes and regexp that look into a text.
var searches = regexp.MustCompile(
	`^(Contains|Has(Pre|Suf)fix|Cut|(Last)?Index|Trim(Pre|Suf)fix|Split|EqualFold|Match|Find)`,
)

// A text can quote a lease name or a server, so it says nothing certain about the cause.
func TestNoDecisionDependsOnErrorText(t *testing.T) {
	err := filepath.WalkDir(root(t), func(path string, d fs.DirEntry, err error) error {
		name, _ := filepath.Rel(root(t), path)
		switch {
		case err != nil:
			return err
		case d.IsDir() && (testCode.match(name) || name == "internal/errs" || name != "." && name[0] == '.'):
			return fs.SkipDir
		case strings.HasSuffix(name, ".go") && !strings.HasSuffix(name, "_test.go"):
			fset := token.NewFileSet()
			for _, finding := range errorTextUses(fset, parse(t, fset, path)) {
				t.Errorf("%s: use errors.Is, errors.As or package errs", finding)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestUsesOfErrorTextAreDetected(t *testing.T) {
	for body, want := range map[string]int{
		`_ = strings.Contains(err.Error(), "x")`:                     1,
		`_ = strings.HasPrefix(strings.ToLower(st.Message()), "x")`:  1,
		`text := err.Error(); _, _, _ = strings.Cut(text, "; ")`:     1,
		`_ = pattern.MatchString(err.Error())`:                       1,
		`_ = err.Error() == "x"`:                                     1,
		`switch err.Error() {}`:                                      1,
		`_ = &leases.UnavailableError{Reason: "down; start it"}`:     1,
		`_ = err.Error() == "x" //arch:error-text it decides a word`: 0,
		`_ = future.Error() != nil`:                                  0,
		`_ = strings.Contains(name, "x")`:                            0,
		`log(err.Error())`:                                           0,
	} {
		fset := token.NewFileSet()
		f, err := parser.ParseFile(fset, "p.go", "package p\nfunc f() {\n"+body+"\n}", parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		if got := errorTextUses(fset, f); len(got) != want {
			t.Errorf("%s: got %q, want %d findings", body, got, want)
		}
	}
}

// errorTextUses finds searches and comparisons of an error's text. It follows the text through local
// variables, but not into other functions.
func errorTextUses(fset *token.FileSet, f *ast.File) (findings []string) {
	allowed := map[int]bool{}
	for _, group := range f.Comments {
		for _, c := range group.List {
			if line := fset.Position(c.Pos()).Line; strings.HasPrefix(c.Text, errorText) {
				allowed[line], allowed[line+1] = true, true
			}
		}
	}
	report := func(n ast.Node, what string) {
		if at := fset.Position(n.Pos()); !allowed[at.Line] {
			findings = append(findings, fmt.Sprintf("%v %s", at, what))
		}
	}
	texts := map[string]bool{} // variables of the current function
	var isText func(ast.Expr) bool
	isText = func(e ast.Expr) bool {
		switch e := e.(type) {
		case *ast.Ident:
			return texts[e.Name]
		case *ast.CallExpr:
			pkg, name := selector(e.Fun)
			return len(e.Args) == 0 && (name == "Error" || name == "Message") || name == "OneLine" ||
				pkg == "errs" && name == "Split" || pkg == "strings" && slices.ContainsFunc(e.Args, isText)
		}
		return false
	}
	for n := range ast.Preorder(f) {
		switch n := n.(type) {
		case *ast.FuncDecl:
			clear(texts)
		case *ast.AssignStmt:
			if id, ok := n.Lhs[0].(*ast.Ident); ok && isText(n.Rhs[0]) {
				texts[id.Name] = true
			}
		case *ast.CallExpr:
			pkg, name := selector(n.Fun)
			if pkg != "errs" && pkg != "slices" && searches.MatchString(name) && slices.ContainsFunc(n.Args, isText) {
				report(n, "searches an error's text")
			}
		case *ast.BinaryExpr:
			id, _ := n.Y.(*ast.Ident)
			if (n.Op == token.EQL || n.Op == token.NEQ) && id.String() != "nil" && (isText(n.X) || isText(n.Y)) {
				report(n, "compares an error's text")
			}
		case *ast.SwitchStmt:
			if isText(n.Tag) {
				report(n, "compares an error's text")
			}
		case *ast.CompositeLit:
			if _, name := selector(n.Type); name == "UnavailableError" {
				for part := range ast.Preorder(n) {
					if lit, ok := part.(*ast.BasicLit); ok && strings.Contains(lit.Value, "; ") {
						report(n, "hides a next step in a reason")
					}
				}
			}
		}
	}
	return findings
}

// selector returns the parts of x.name. x is empty unless it is an identifier.
func selector(e ast.Expr) (x, name string) {
	s, ok := e.(*ast.SelectorExpr)
	if !ok {
		return "", ""
	}
	if id, ok := s.X.(*ast.Ident); ok {
		x = id.Name
	}
	return x, s.Sel.Name
}
