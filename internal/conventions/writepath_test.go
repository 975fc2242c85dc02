package conventions

import (
	"go/ast"
	"slices"
	"strings"
	"testing"
)

func TestHouseWritePath(t *testing.T) {
	kinds := 0
	for _, s := range sources(t) {
		if s.test || !inServer(s.pkg) {
			continue
		}
		for n := range ast.Preorder(s.file) {
			if n, ok := n.(*ast.CompositeLit); ok {
				generic, ok := n.Type.(*ast.IndexExpr)
				if ok && strings.TrimPrefix(name(generic.X), "write.") == "Kind" {
					kinds++
					if !setsField(n, "Revision") {
						t.Errorf("%s: the write.Kind states no Revision", s.fset.Position(n.Pos()))
					}
				}
			}
		}
	}
	if kinds < 10 {
		t.Errorf("found %d kinds of records, want at least 10", kinds)
	}
}

func setsField(literal *ast.CompositeLit, field string) bool {
	return slices.ContainsFunc(literal.Elts, func(e ast.Expr) bool {
		pair, ok := e.(*ast.KeyValueExpr)
		return ok && name(pair.Key) == field
	})
}

// A configuration that does not pass through demand could lack a part, such as the path that authorizes writes.
func TestHouseWiringDemandsEveryPart(t *testing.T) {
	demanded := map[ast.Node]bool{}
	for _, s := range sources(t) {
		if s.test || s.pkg != "server" {
			continue
		}
		for n := range ast.Preorder(s.file) {
			switch n := n.(type) {
			case *ast.CallExpr:
				if name(n.Fun) == "demand" {
					demanded[n.Args[1]] = true
				}
			case *ast.CompositeLit:
				isService := strings.HasSuffix(name(n.Type), "Config") && name(n.Type) != "probe.Config"
				if isService && !demanded[n] {
					t.Errorf("%s: pass this configuration through demand", s.fset.Position(n.Pos()))
				}
			}
		}
	}
	if len(demanded) < 30 {
		t.Errorf("found %d configurations, want at least 30", len(demanded))
	}
}
