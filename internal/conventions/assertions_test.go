package conventions

import (
	"go/ast"
	"go/types"
	"path"
	"slices"
	"strings"
	"testing"
)

// assertedInterfaces lists the assertions of an interface that concern a value, and no dependency.
var assertedInterfaces = map[string][]string{
	"server/calls/mtls/mtls.go":                 {"c"}, // a connection
	"server/member/internal/acmeport/revoke.go": {"leaf.PublicKey"},
	"mesh/proxy/socket.go":                      {"c"},    // a connection
	"server/member/syslog.go":                   {"sink"}, // a failure panics
	"server/member/sealkey/sealkey.go":          {"kek"},  // only some kinds of key hold a connection
}

// enforces reports whether a package is part of the member, the agent's APIs or the proxy.
func enforces(pkg string) bool {
	return within(pkg, "server server/member server/calls/authn workloadapi mesh/proxy")
}

// interfaceNames returns the module's interfaces, as package.Name.
func interfaceNames(t *testing.T) map[string]bool {
	names := map[string]bool{"io.Closer": true}
	for _, s := range sources(t) {
		ast.Inspect(s.file, func(n ast.Node) bool {
			if spec, ok := n.(*ast.TypeSpec); ok && !s.test {
				if _, literal := spec.Type.(*ast.InterfaceType); literal {
					names[path.Base(s.pkg)+"."+spec.Name.Name] = true
				}
			}
			return true
		})
	}
	return names
}

// assertions calls f for each type assertion, and for each case of a type switch.
func assertions(file *ast.File, f func(value, as ast.Expr)) {
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.TypeAssertExpr:
			if n.Type != nil {
				f(n.X, n.Type)
			}
		case *ast.TypeSwitchStmt:
			for part := range ast.Preorder(n.Assign) {
				if on, ok := part.(*ast.TypeAssertExpr); ok && on.Type == nil {
					for _, clause := range n.Body.List {
						for _, as := range clause.(*ast.CaseClause).List {
							f(on.X, as)
						}
					}
				}
			}
		}
		return true
	})
}

// A failed assertion on a dependency would turn a feature or a check off without a sign.
func TestHouseNoAssertionsOnDependencies(t *testing.T) {
	interfaces := interfaceNames(t)
	for _, s := range sources(t) {
		if s.test || isTestCode(s.pkg) || !enforces(s.pkg) {
			continue
		}
		assertions(s.file, func(value, as ast.Expr) {
			on := types.ExprString(value)
			if on == "req" || on == "resp" || slices.Contains(assertedInterfaces[s.path], on) {
				return
			}
			to, _, _ := strings.Cut(types.ExprString(as), "[")
			isInterface := strings.HasPrefix(to, "interface{") || interfaces[to] || interfaces[path.Base(s.pkg)+"."+to]
			if isInterface || strings.Contains(on, "cfg.") || strings.HasSuffix(on, ".State") {
				t.Errorf("%s asserts the type of %s: see \"A method that a service needs\" in docs/dev/EXTENDING.md",
					s.fset.Position(value.Pos()), on)
			}
		})
	}
}
