package conventions

import (
	"go/ast"
	"go/types"
	"slices"
	"strings"
	"testing"
)

// The released type checkup.Check lets its author forget AtEveryMember, which would hide the other members' findings.
func TestHouseChecksStateWhatTheyExamine(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || !slices.Contains(imports(s), "server/checkup") {
			continue
		}
		if all, stated := len(fieldValues(s.file, "Run")), len(fieldValues(s.file, "AtEveryMember")); all != stated {
			t.Errorf("%s: %d of %d checks state what they examine, want all (docs/dev/EXTENDING.md)",
				s.path, stated, all)
		}
	}
}

// A place that is computed names something, and Report.Add would not make that the finding's subject.
func TestHouseFindingsStateTheirSubject(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || !slices.Contains(imports(s), "server/checkup") {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			call, ok := n.(*ast.CallExpr)
			if !ok {
				return true
			}
			name := types.ExprString(call.Fun)
			if strings.HasSuffix(name, ".Add") && len(call.Args) == 4 {
				_, isLiteral := call.Args[1].(*ast.BasicLit)
				if where := types.ExprString(call.Args[1]); !isLiteral && where != "where.String()" {
					t.Errorf("%s: got a finding at %s without a subject, want finding.Add (docs/dev/EXTENDING.md)",
						s.fset.Position(call.Pos()), where)
				}
			}
			return name != "finding.About" // which sets the subject
		})
	}
}
