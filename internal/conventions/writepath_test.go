package conventions

import (
	"go/ast"
	"path"
	"slices"
	"strings"
	"testing"
)

// skipAuthorize lists the constructors that may use the exceptions of server/internal/write/adapt.go.
var skipAuthorize = []string{
	"server/needs.go", "server/operator/needs.go", "server/partners/partners.go", "server/rules/needs.go",
	"server/secrets/needs.go",
}

// skipsWithoutPath reports whether a type is the Config of a constructor in skipAuthorize.
func skipsWithoutPath(config string) bool {
	return slices.ContainsFunc(skipAuthorize, func(file string) bool {
		return config == path.Base(path.Dir(file))+".Config"
	})
}

func TestHouseWritePath(t *testing.T) {
	kinds := 0
	for _, s := range sources(t) {
		if s.test || !inServer(s.pkg) {
			continue
		}
		for n := range ast.Preorder(s.file) {
			switch n := n.(type) {
			case *ast.SelectorExpr:
				exception := n.Sel.Name == "OrUnchecked" || n.Sel.Name == "TrustingOwner"
				if exception && !slices.Contains(skipAuthorize, s.path) {
					t.Errorf("%s: %s is only for released constructors", s.fset.Position(n.Pos()), n.Sel.Name)
				}
			case *ast.CompositeLit:
				if skipsWithoutPath(name(n.Type)) && s.pkg == "server" && !setsField(n, "Writes") {
					t.Errorf("%s: without Writes, this service would authorize no change", s.fset.Position(n.Pos()))
				}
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
