package conventions

import (
	"go/ast"
	"go/types"
	"slices"
	"strings"
	"testing"
)

func usesChecks(s source) bool {
	return s.pkg == "server/checks" || slices.Contains(imports(s), "server/checks")
}

// The type checks.Runnable lets its author forget AtEveryMember, which would hide the other members' findings.
func TestHouseChecksStateWhatTheyExamine(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || !usesChecks(s) {
			continue
		}
		if all, stated := len(fieldValues(s.file, "Run")), len(fieldValues(s.file, "AtEveryMember")); all != stated {
			t.Errorf("%s: %d of %d checks state what they examine, want all (docs/dev/EXTENDING.md)",
				s.path, stated, all)
		}
	}
}

// The released methods Report.Add and Report.Command build a finding in steps, and leave it without a subject.
func TestHouseFindingsAreBuiltWhole(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || !usesChecks(s) {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			call, ok := n.(*ast.CallExpr)
			if !ok {
				return true
			}

			name := types.ExprString(call.Fun)
			adds := strings.HasSuffix(name, ".Add") && len(call.Args) == 4
			patches := strings.HasSuffix(name, ".Command") && len(call.Args) == 1
			if adds || patches {
				t.Errorf("%s: got a call of %s, want Report.Put (docs/dev/EXTENDING.md)",
					s.fset.Position(call.Pos()), name)
			}
			return true
		})
	}
}

func TestHouseFindingsStateEveryPart(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || !slices.Contains(imports(s), "server/checks/finding") {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			value, ok := n.(*ast.CompositeLit)
			if !ok || value.Type == nil || types.ExprString(value.Type) != "finding.Finding" {
				return true
			}

			var stated []string
			for _, element := range value.Elts {
				if field, ok := element.(*ast.KeyValueExpr); ok {
					stated = append(stated, types.ExprString(field.Key))
				}
			}
			for _, part := range []string{"Severity", "Subject", "Problem", "Remedy"} {
				if !slices.Contains(stated, part) {
					t.Errorf("%s: got a finding without the field %s, want one", s.fset.Position(value.Pos()), part)
				}
			}
			return true
		})
	}
}
