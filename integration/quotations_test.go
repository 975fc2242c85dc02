package integration

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/manual"
)

// TestDrillFindsItsCommands checks the commands that the drill quotes as "PAGE: words", and the placeholders that it
// replaces in them. CI does not run the drill, so nothing else notices when an edit of the manual breaks a procedure.
func TestDrillFindsItsCommands(t *testing.T) {
	spans, err := manual.Mentions(os.DirFS(".."))
	if err != nil {
		t.Fatalf("reading the manual: %v", err)
	}
	code := slices.Concat(harness.ManualLines(t), spans)

	quotations := drillQuotations(t)
	if len(quotations) == 0 {
		t.Fatal("found no quotation in the drill, want many")
	}
	for _, q := range quotations {
		page, words, _ := strings.Cut(q.text, ": ")
		fits := func(l manual.Line) bool {
			lacks := func(text string) bool { return !strings.Contains(l.Text, text) }
			return l.Page == "docs/"+page+".md" && !lacks(words) && !slices.ContainsFunc(q.placeholders, lacks)
		}
		if !slices.ContainsFunc(code, fits) {
			t.Errorf("%s: docs/%s.md has no command with %q and the placeholders %q", q.at, page, words, q.placeholders)
		}
	}
}

type quotation struct {
	at           token.Position
	text         string
	placeholders []string
}

// drillQuotations reads the calls that take a command from the manual. It leaves out arguments that are computed.
func drillQuotations(t *testing.T) (found []quotation) {
	files, _ := filepath.Glob("drill/*_test.go")
	positions := token.NewFileSet()
	for _, name := range files {
		file, err := parser.ParseFile(positions, name, nil, 0)
		if err != nil {
			t.Fatalf("parsing the drill: %v", err)
		}
		for node := range ast.Preorder(file) {
			call, ok := node.(*ast.CallExpr)
			if !ok || len(call.Args) == 0 {
				continue
			}
			method, ok := call.Fun.(*ast.SelectorExpr)
			if !ok || !slices.Contains([]string{"command", "follow", "revoke"}, method.Sel.Name) {
				continue
			}

			q := quotation{at: positions.Position(call.Pos()), text: stringLiteral(call.Args[0])}
			for pair := range slices.Chunk(call.Args[1:], 2) {
				q.placeholders = append(q.placeholders, stringLiteral(pair[0]))
			}
			if strings.Contains(q.text, ": ") {
				found = append(found, q)
			}
		}
	}
	return found
}

// stringLiteral returns the value of a string literal, and "" for any other expression.
func stringLiteral(e ast.Expr) string {
	literal, ok := e.(*ast.BasicLit)
	if !ok {
		return ""
	}
	text, _ := strconv.Unquote(literal.Value)
	return text
}
