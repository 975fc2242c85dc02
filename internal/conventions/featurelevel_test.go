package conventions

import (
	"go/ast"
	"go/parser"
	"go/token"
	"regexp"
	"strings"
	"testing"
)

// levelName matches the names of constants that have "level" as one of their words.
var levelName = regexp.MustCompile(`(^level|Level)($|[^a-z])`)

// numberedLevels returns the constants that define a level by a number, and the comparisons of a Level method's result
// with a number.
func numberedLevels(f *ast.File) (found []ast.Node) {
	isNumber := func(e ast.Expr) bool {
		literal, ok := e.(*ast.BasicLit)
		return ok && literal.Kind == token.INT
	}
	readsLevel := func(e ast.Expr) bool {
		call, ok := e.(*ast.CallExpr)
		return ok && strings.HasSuffix(name(call.Fun), ".Level")
	}
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.ValueSpec:
			for i, value := range n.Values {
				if isNumber(value) && levelName.MatchString(n.Names[i].Name) {
					found = append(found, n.Names[i])
				}
			}
		case *ast.BinaryExpr:
			compares := n.Op.Precedence() == token.LSS.Precedence()
			if compares && readsLevel(n.X) && isNumber(n.Y) {
				found = append(found, n)
			}
		}
		return true
	})
	return found
}

// The store is exempt, because it declares the highest level and the levels of its own schema.
// So are the integration tests, which state the levels of earlier releases.
func TestHouseLevelsAreInTheTable(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || within(s.pkg, "store/featurelevel store integration") {
			continue
		}
		for _, n := range numberedLevels(s.file) {
			t.Errorf("%s: a feature level is written as a number: use a constant of store/featurelevel",
				s.fset.Position(n.Pos()))
		}
	}
}

func TestNumberedLevels(t *testing.T) {
	for code, want := range map[string]int{
		"const levelNotes = 7":                          1,
		"const notesLevel uint32 = 7":                   1,
		"var old = s.State.Level() < 7":                 1,
		"const LevelNotes = featurelevel.Notes":         0,
		"const levelTimeout = 5 * time.Second":          0,
		"var old = state.Level() < featurelevel.Epochs": 0,
		"var previous = state.Level() - 1":              0,
	} {
		f, err := parser.ParseFile(token.NewFileSet(), "", "package p; "+code, 0)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(numberedLevels(f)); got != want {
			t.Errorf("%s: found %d numbered levels, want %d", code, got, want)
		}
	}
}
