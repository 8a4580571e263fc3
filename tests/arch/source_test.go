package arch

import (
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// deterministic lists the packages that must behave identically on every node, with their exempt
// files. Apply never calls code in those files.
var deterministic = map[string][]string{
	"leases":                  {"id.go"}, // generates client IDs
	"internal/protocol/table": nil,
	"internal/version/format": nil,
	"internal/binenc":         nil,
	"fsm":                     {"proposer.go", "watch.go"}, // run only on the leader or for watchers
}

// Deterministic files may not use these sources of variation.
var (
	bannedImports = []string{"math/rand", "math/rand/v2", "crypto/rand", "os", "runtime", "unsafe"}
	bannedTime    = []string{
		"Now", "Since", "Until", "After", "AfterFunc", "Tick", "NewTimer", "NewTicker", "Sleep", "Local",
	}
	mapOrder = []string{"Keys", "Values", "All"} // functions in package maps
)

// anyOrder marks a range over a map whose order does not affect the result. Put it, with a reason,
// on the same line or the line before.
const anyOrder = "//arch:any-order"

func TestStateMachinesAreDeterministic(t *testing.T) {
	exports := exported(t, deterministic)
	for pkgDir, exempt := range deterministic {
		fset := token.NewFileSet()
		files := parseDir(t, fset, pkgDir)
		info := newInfo()
		conf := types.Config{Importer: importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) {
			return os.Open(exports[path])
		})}
		if _, err := conf.Check(module+"/"+pkgDir, fset, files, info); err != nil {
			t.Fatalf("type-check %s: %v", pkgDir, err)
		}
		for _, f := range files {
			name := filepath.Base(fset.Position(f.Package).Filename)
			if slices.Contains(exempt, name) {
				continue
			}
			for _, finding := range nondeterminism(fset, f, info) {
				t.Errorf("%s must be deterministic: %s", pkgDir, finding)
			}
		}
		for _, name := range exempt {
			if _, err := os.Stat(filepath.Join(root(t), pkgDir, name)); err != nil {
				t.Errorf("exempt file is missing: %v", err)
			}
		}
	}
}

func newInfo() *types.Info {
	return &types.Info{Types: map[ast.Expr]types.TypeAndValue{}, Uses: map[*ast.Ident]types.Object{}}
}

func TestNondeterminismIsDetected(t *testing.T) {
	const begin = "package p\n\nimport (\n\t\"maps\"\n\t\"slices\"\n\t\"time\"\n)\n\n" +
		"var _, _, _ = maps.Clone[map[int]int], slices.Sort[[]int], time.Second\n\n" +
		"func f(m map[int]int, l []int, c chan int) {\n"
	for _, tt := range []struct{ body, want string }{
		{"for range m {\n}", "ranges over a map"},
		{"//arch:any-order it only counts\nfor range m {\n}", ""},
		{"//arch:any-order\nfor range m {\n}", "ranges over a map"}, // no reason
		{"for range l {\n}", ""},
		{"for range maps.Keys(m) {\n}", "maps.Keys unsorted"},
		{"_ = slices.Collect(maps.Values(m))", "maps.Values unsorted"},
		{"for range slices.Sorted(maps.Keys(m)) {\n}", ""},
		{"_ = time.Now()", "uses time.Now"},
		{"g := time.Since\n_ = g", "uses time.Since"},
		{"_ = time.Duration(1)", ""},
		{"go f(m, l, c)", "starts a goroutine"},
		{"select {\ncase <-c:\n}", "waits for channels"},
	} {
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, "p.go", begin+tt.body+"\n}\n", parser.ParseComments)
		if err != nil {
			t.Fatalf("%s: %v", tt.body, err)
		}
		info := newInfo()
		conf := types.Config{Importer: importer.Default()}
		if _, err := conf.Check("p", fset, []*ast.File{file}, info); err != nil {
			t.Fatalf("%s: %v", tt.body, err)
		}
		got := strings.Join(nondeterminism(fset, file, info), "; ")
		if (got == "") != (tt.want == "") || !strings.Contains(got, tt.want) {
			t.Errorf("%s: got %q, want %q", tt.body, got, tt.want)
		}
	}
}

// nondeterminism lists the constructs in f that could behave differently on another node.
func nondeterminism(fset *token.FileSet, f *ast.File, info *types.Info) (found []string) {
	report := func(n ast.Node, format string, args ...any) {
		found = append(found, fset.Position(n.Pos()).String()+": "+fmt.Sprintf(format, args...))
	}
	for _, imp := range f.Imports {
		if path := importPath(imp); slices.Contains(bannedImports, path) {
			report(imp, "it imports %s", path)
		}
	}
	marked := markedLines(fset, f)
	sorted := map[ast.Expr]bool{} // arguments of slices.Sorted and its variants
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GoStmt:
			report(n, "it starts a goroutine")
		case *ast.SelectStmt:
			report(n, "it waits for channels")
		case *ast.RangeStmt:
			_, isMap := info.Types[n.X].Type.Underlying().(*types.Map)
			if line := fset.Position(n.Pos()).Line; isMap && !marked[line] && !marked[line-1] {
				report(n, "it ranges over a map: sort the keys, or mark it with %s and a reason", anyOrder)
			}
		case *ast.CallExpr:
			pkg, name := called(info, n)
			if pkg == "slices" && strings.HasPrefix(name, "Sorted") && len(n.Args) > 0 {
				sorted[n.Args[0]] = true
			}
			if pkg == "maps" && slices.Contains(mapOrder, name) && !sorted[n] {
				report(n, "it takes maps.%s unsorted: use slices.Sorted", name)
			}
		case *ast.SelectorExpr:
			if pkg, name := selected(info, n); pkg == "time" && slices.Contains(bannedTime, name) {
				report(n, "it uses time.%s", name)
			}
		}
		return true
	})
	return found
}

// called returns the package path and name of the called function.
func called(info *types.Info, call *ast.CallExpr) (pkg, name string) {
	fun := call.Fun
	if index, ok := fun.(*ast.IndexExpr); ok {
		fun = index.X
	}
	if s, ok := fun.(*ast.SelectorExpr); ok {
		return selected(info, s)
	}
	return "", ""
}

// selected returns the package's path and the name of pkg.Name.
func selected(info *types.Info, s *ast.SelectorExpr) (pkg, name string) {
	if x, ok := s.X.(*ast.Ident); ok {
		if p, ok := info.Uses[x].(*types.PkgName); ok {
			return p.Imported().Path(), s.Sel.Name
		}
	}
	return "", ""
}

func markedLines(fset *token.FileSet, f *ast.File) map[int]bool {
	lines := map[int]bool{}
	for _, group := range f.Comments {
		for _, c := range group.List {
			if strings.HasPrefix(c.Text, anyOrder+" ") {
				lines[fset.Position(c.Pos()).Line] = true
			}
		}
	}
	return lines
}

// exported maps the import path of each dependency of dirs to its export data file.
func exported(t *testing.T, dirs map[string][]string) map[string]string {
	t.Helper()
	args := []string{"-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}"}
	for pkgDir := range dirs {
		args = append(args, "./"+pkgDir)
	}
	out := goList(t, args...)
	files := map[string]string{}
	for line := range strings.Lines(string(out)) {
		if path, file, ok := strings.Cut(strings.TrimSpace(line), " "); ok {
			files[path] = file
		}
	}
	return files
}

func parseDir(t *testing.T, fset *token.FileSet, pkgDir string) (files []*ast.File) {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(root(t), pkgDir, "*.go"))
	if err != nil || len(names) == 0 {
		t.Fatalf("no Go files in %s (%v)", pkgDir, err)
	}
	for _, name := range names {
		if !strings.HasSuffix(name, "_test.go") {
			files = append(files, parse(t, fset, name))
		}
	}
	return files
}

func parse(t *testing.T, fset *token.FileSet, name string) *ast.File {
	t.Helper()
	f, err := parser.ParseFile(fset, name, nil, parser.ParseComments)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func importPath(imp *ast.ImportSpec) string {
	path, _ := strconv.Unquote(imp.Path.Value)
	return path
}

// Sleeping makes tests slow and flaky. Only packages that test in virtual time may sleep.
func TestNoSleepInTests(t *testing.T) {
	fset := token.NewFileSet()
	sleeps := map[string][]string{} // by directory
	virtual := map[string]bool{}
	walk(t, func(name string) {
		if !strings.HasSuffix(name, "_test.go") {
			return
		}
		f, pkgDir := parse(t, fset, name), filepath.Dir(name)
		virtual[pkgDir] = virtual[pkgDir] || imports(f, module+"/internal/testing/bubble")
		ast.Inspect(f, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok && names(s, "time", "Sleep") {
				sleeps[pkgDir] = append(sleeps[pkgDir], fset.Position(s.Pos()).String())
			}
			return true
		})
	})
	for pkgDir, positions := range sleeps {
		if virtual[pkgDir] {
			continue
		}
		for _, position := range positions {
			t.Errorf("%s: a test sleeps: wait for a condition, or use virtual time (internal/testing/bubble)", position)
		}
	}
}

func TestVirtualTimeUsesBubble(t *testing.T) {
	fset := token.NewFileSet()
	walk(t, func(name string) {
		if !strings.HasSuffix(name, ".go") ||
			filepath.Dir(name) == filepath.Join(root(t), "internal", "testing", "bubble") {
			return
		}
		ast.Inspect(parse(t, fset, name), func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok && names(s, "synctest", "Test") {
				t.Errorf("%s: synctest.Test can crash the race detector: use bubble.Test", fset.Position(s.Pos()))
			}
			return true
		})
	})
}

func TestRulesAreOffOnlyInTests(t *testing.T) {
	const path = module + "/internal/protocol/rules"
	fset := token.NewFileSet()
	walk(t, func(name string) {
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return
		}
		f := parse(t, fset, name)
		if !imports(f, path) {
			return
		}
		for _, imp := range f.Imports {
			if importPath(imp) == path && imp.Name != nil {
				t.Errorf("%s: import internal/protocol/rules under its own name, so that its uses can be found",
					fset.Position(imp.Pos()))
			}
		}
		ast.Inspect(f, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok && names(s, "rules", "Without") {
				t.Errorf("%s: only a test may switch a rule off", fset.Position(s.Pos()))
			}
			return true
		})
	})
}

func imports(f *ast.File, path string) bool {
	return slices.ContainsFunc(f.Imports, func(imp *ast.ImportSpec) bool { return importPath(imp) == path })
}

// names reports whether s is the expression pkg.name.
func names(s *ast.SelectorExpr, pkg, name string) bool {
	x, ok := s.X.(*ast.Ident)
	return ok && x.Name == pkg && s.Sel.Name == name
}

// walk calls f for every file that git does not ignore, or for every file outside a git checkout.
func walk(t *testing.T, f func(name string)) {
	t.Helper()
	top := root(t)
	if out, err := exec.Command("git", "-C", top,
		"ls-files", "-z", "--cached", "--others", "--exclude-standard").Output(); err == nil {
		for name := range strings.SplitSeq(strings.TrimSuffix(string(out), "\x00"), "\x00") {
			name = filepath.Join(top, name)
			if info, err := os.Stat(name); err == nil && info.Mode().IsRegular() {
				f(name)
			}
		}
		return
	}
	err := filepath.WalkDir(top, func(name string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			f(name)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
