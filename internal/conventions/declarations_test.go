package conventions

import (
	"fmt"
	"go/ast"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// testHarness is test code, although other packages import it. It may keep what TestMain sets up in variables.
const testHarness = "integration/internal/harness"

func TestHouseConventions(t *testing.T) {
	documented := map[string]bool{}
	for _, s := range sources(t) {
		if s.file.Doc != nil && !s.test {
			documented[s.pkg] = true
		} else if _, ok := documented[s.pkg]; !ok && !s.test {
			documented[s.pkg] = false
		}
		base := filepath.Base(s.pkg)
		if slices.Contains([]string{"util", "utils", "common", "helpers", "misc"}, base) {
			t.Errorf("%s: a package called %s says nothing about what is in it", s.path, base)
		}
		if s.test {
			continue
		}
		for _, d := range s.file.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				checkFunc(t, s, d)
			case *ast.GenDecl:
				if d.Tok == token.VAR && s.pkg != testHarness {
					checkVars(t, s, d)
				}
			}
		}
	}
	for pkg, ok := range documented {
		if !ok {
			t.Errorf("package %s has no package comment", pkg)
		}
	}
}

func checkFunc(t *testing.T, s source, d *ast.FuncDecl) {
	// The guard must run in the test binaries of other packages, where it has no main.
	if d.Name.Name == "init" && d.Recv == nil && s.pkg != cloudGuard {
		t.Errorf("%s: no init: what must happen happens in main, in order", s.path)
	}
	from := s.fset.Position(d.Pos()).Line
	if d.Name.IsExported() && d.Doc == nil && d.Recv == nil && !strings.HasPrefix(s.pkg, "integration") {
		t.Errorf("%s:%d: %s is exported and has no comment", s.path, from, d.Name.Name)
	}
}

// checkVars allows what does not change: tables (see TestHouseTablesAreConstant), sentinel errors, compiled
// expressions, results that are computed once, embedded files, interface assertions, and the linker's version.
func checkVars(t *testing.T, s source, d *ast.GenDecl) {
	for _, spec := range d.Specs {
		v := spec.(*ast.ValueSpec)
		for i, name := range v.Names {
			if name.Name == "_" || name.Name == "version" ||
				(d.Doc != nil && strings.Contains(d.Doc.Text(), "go:embed")) || embedded(d) {
				continue
			}
			if i < len(v.Values) && allowedValue(v.Values[i]) {
				continue
			}
			t.Errorf("%s:%d: package variable %s: state belongs to a value that New returns",
				s.path, s.fset.Position(name.Pos()).Line, name.Name)
		}
	}
}

func embedded(d *ast.GenDecl) bool {
	return d.Doc != nil &&
		slices.ContainsFunc(d.Doc.List, func(c *ast.Comment) bool { return strings.HasPrefix(c.Text, "//go:embed") })
}

func allowedValue(e ast.Expr) bool {
	if table, ok := e.(*ast.CompositeLit); ok {
		return len(table.Elts) > 0 // an empty one is there to be filled
	}
	if other, ok := e.(*ast.SelectorExpr); ok {
		return strings.HasPrefix(other.Sel.Name, "Err") // another package's sentinel
	}
	call, ok := e.(*ast.CallExpr)
	if !ok {
		return false
	}
	switch fmt.Sprint(name(call.Fun)) {
	case "errors.New", "fmt.Errorf", "regexp.MustCompile", "base64.RawURLEncoding.Strict",
		"sync.OnceValue", "sync.OnceValues":
		return true
	}
	return false
}

// TestHouseTablesAreConstant checks that no code assigns to a variable of its package or to a part of one.
func TestHouseTablesAreConstant(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || s.pkg == testHarness {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			for _, e := range written(n) {
				// The parser resolves local names. A name that it leaves open belongs to another file, or is an import.
				id, selected := rootOf(e)
				if id == nil || id.Name == "_" || (selected && importsName(s, id.Name)) {
					continue
				}
				if id.Obj == nil || s.file.Scope.Lookup(id.Name) == id.Obj {
					t.Errorf("%s: package variable %s is changed", s.fset.Position(e.Pos()), id.Name)
				}
			}
			return true
		})
	}
}

// written returns the expressions that a statement or a call of a built-in function changes.
func written(n ast.Node) []ast.Expr {
	switch n := n.(type) {
	case *ast.AssignStmt:
		if n.Tok != token.DEFINE {
			return n.Lhs
		}
	case *ast.IncDecStmt:
		return []ast.Expr{n.X}
	case *ast.CallExpr:
		if f := name(n.Fun); (f == "delete" || f == "clear" || f == "copy") && len(n.Args) > 0 {
			return n.Args[:1]
		}
	}
	return nil
}

// rootOf returns the a of a.b[c].d, and whether a field or name is selected on the way.
func rootOf(e ast.Expr) (id *ast.Ident, selected bool) {
	for {
		switch x := e.(type) {
		case *ast.Ident:
			return x, selected
		case *ast.SelectorExpr:
			e, selected = x.X, true
		case *ast.IndexExpr:
			e = x.X
		default:
			return nil, false
		}
	}
}
