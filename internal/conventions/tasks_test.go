package conventions

import (
	"cmp"
	"go/ast"
	"go/token"
	"go/types"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// runsOnMembers reports whether a member may run the package's tasks. Elsewhere, ReportedBy describes a note at /ready.
func runsOnMembers(pkg string) bool {
	area, _, _ := strings.Cut(pkg, "/")
	ofNodes := []string{"agent", "cmd", "mesh", "sdk", "workloadapi"}
	return pkg == "mesh/webhook" || (pkg != "internal/task" && !slices.Contains(ofNodes, area))
}

// fieldValues returns what the file's composite literals and assignments give to fields of that name.
func fieldValues(file *ast.File, field string) (values []ast.Expr) {
	for n := range ast.Preorder(file) {
		switch n := n.(type) {
		case *ast.KeyValueExpr:
			if key, ok := n.Key.(*ast.Ident); ok && key.Name == field {
				values = append(values, n.Value)
			}
		case *ast.AssignStmt:
			for i, left := range n.Lhs {
				if to, ok := left.(*ast.SelectorExpr); ok && to.Sel.Name == field {
					values = append(values, n.Rhs[min(i, len(n.Rhs)-1)])
				}
			}
		}
	}
	return values
}

// reportingChecks returns what the file gives to ReportedBy and to task.Reported.
func reportingChecks(file *ast.File) []ast.Expr {
	values := fieldValues(file, "ReportedBy")
	for n := range ast.Preorder(file) {
		if call, ok := n.(*ast.CallExpr); ok && types.ExprString(call.Fun) == "task.Reported" {
			values = append(values, call.Args[0])
		}
	}
	return values
}

// constantsOf returns the source text of the values of a package's top-level constants, by their names.
func constantsOf(t *testing.T, pkg string) map[string]string {
	values := map[string]string{}
	for _, s := range sources(t) {
		for _, d := range s.file.Decls {
			block, ok := d.(*ast.GenDecl)
			if !ok || block.Tok != token.CONST || s.pkg != pkg {
				continue
			}
			for _, spec := range block.Specs {
				constant := spec.(*ast.ValueSpec)
				for i, value := range constant.Values {
					values[constant.Names[i].Name] = types.ExprString(value)
				}
			}
		}
	}
	return values
}

// The check "tasks" leaves out a task with ReportedBy. If that named no check, nothing would report the task's failure.
func TestHouseTasksNameExistingChecks(t *testing.T) {
	var checks []string // quoted, as in the source
	for _, s := range sources(t) {
		if s.path != "server/checks.go" && s.path != "server/member/checks.go" {
			continue
		}
		for n := range ast.Preorder(s.file) {
			call, ok := n.(*ast.CallExpr)
			if ok && slices.Contains([]string{"checks.New", "ofMember", "ofCluster"}, types.ExprString(call.Fun)) {
				checks = append(checks, types.ExprString(call.Args[0]))
			}
		}
	}
	if !slices.Contains(checks, strconv.Quote("members")) || !slices.Contains(checks, strconv.Quote("tasks")) {
		t.Fatalf("found the checks %s, want those of both server and member", checks)
	}
	for _, s := range sources(t) {
		if s.test || !runsOnMembers(s.pkg) {
			continue
		}
		for _, value := range reportingChecks(s.file) {
			got := types.ExprString(value)
			got = cmp.Or(constantsOf(t, s.pkg)[got], got)
			if got == strconv.Quote("tasks") || !slices.Contains(checks, got) {
				t.Errorf("%s: a task is reported by %s, want a literal or constant that names a check other than tasks",
					s.fset.Position(value.Pos()), got)
			}
		}
	}
}
