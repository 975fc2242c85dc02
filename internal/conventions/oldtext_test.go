package conventions

import (
	"go/ast"
	"go/token"
	"testing"
)

func TestHouseOldTextsAreGuarded(t *testing.T) {
	const list = "internal/testing/oldtext"
	var promised []string
	used := map[string]bool{}
	for _, s := range sources(t) {
		ast.Inspect(s.file, func(n ast.Node) bool {
			if d, ok := n.(*ast.GenDecl); ok && d.Tok == token.VAR && s.pkg == list && !s.test {
				for _, spec := range d.Specs {
					promised = append(promised, spec.(*ast.ValueSpec).Names[0].Name)
				}
			}
			if e, ok := n.(*ast.SelectorExpr); ok && s.test {
				used[name(e)] = true
			}
			return true
		})
	}
	if len(promised) == 0 {
		t.Fatalf("found no texts in %s", list)
	}
	for _, text := range promised {
		if !used["oldtext."+text+".Check"] && !used["oldtext."+text+".Then"] {
			t.Errorf("no test checks a message against oldtext.%s: add one beside the code that produces it", text)
		}
	}
}
