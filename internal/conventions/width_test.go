package conventions

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

// TestHouseWidth limits the width of every Go file, including those of nested modules.
func TestHouseWidth(t *testing.T) {
	files := 0
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if name := d.Name(); d.IsDir() && path != "." && (name[0] == '.' || name == "testdata" || name == "bin") {
			return filepath.SkipDir
		}
		if d.IsDir() || !strings.HasSuffix(path, ".go") {
			return nil
		}
		src, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		files++
		if !slices.ContainsFunc(strings.Split(string(src), "\n"),
			func(s string) bool { return columns(s) > maxColumns }) {
			return nil
		}
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, path, src, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for _, line := range longLines(fset, file, src) {
			t.Errorf("%s:%d is wider than %d columns (a tab counts as %d)", path, line, maxColumns, tabColumns)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if files < 50 {
		t.Fatalf("found only %d source files: this test looks in the wrong place", files)
	}
}

const (
	maxColumns = 120
	tabColumns = 4
)

var (
	// verbatimComment matches a directive or a line of an indented block.
	verbatimComment = regexp.MustCompile(`^//(\t|[a-z0-9]+:[a-z0-9]|line |export )`)
	// wordBoundary matches the places at which a string can be split.
	wordBoundary = regexp.MustCompile(` |\\n`)
)

func columns(s string) int { return utf8.RuneCountInString(s) + (tabColumns-1)*strings.Count(s, "\t") }

func indentation(line string) string { return line[:len(line)-len(strings.TrimLeft(line, "\t"))] }

// longLines returns the numbers of the lines that are wider than maxColumns. It exempts generated files, and lines with
// text that cannot be wrapped:
//   - a part of a multi-line raw string or of a /* */ comment, a directive, or an indented block of a comment;
//   - a struct tag that ends beyond the limit;
//   - a raw string, or one word of a string or comment, that is too wide for a continuation line.
func longLines(fset *token.FileSet, file *ast.File, src []byte) []int {
	if ast.IsGenerated(file) {
		return nil
	}
	lines := strings.Split(string(src), "\n")
	position := func(p token.Pos) token.Position { return fset.PositionFor(p, false) }
	exempt := map[int]bool{}
	inspect := func(n ast.Node, verbatim bool, words ...string) {
		first, last := position(n.Pos()).Line, position(n.End()).Line
		const punctuation = 4 // room for quotes, an operator or closing brackets
		room := maxColumns - columns(indentation(lines[first-1])) - tabColumns - punctuation
		for _, word := range words {
			verbatim = verbatim || columns(word) > room
		}
		for line := first; line <= last && (verbatim || first < last); line++ {
			exempt[line] = true
		}
	}
	for _, group := range file.Comments {
		for _, c := range group.List {
			inspect(c, strings.HasPrefix(c.Text, "/*") || verbatimComment.MatchString(c.Text),
				strings.Fields(c.Text)...)
		}
	}
	ast.Inspect(file, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Field:
			if n.Tag != nil {
				end := position(n.Tag.End())
				inspect(n.Tag, columns(lines[end.Line-1][:end.Column-1]) > maxColumns)
			}
		case *ast.BasicLit:
			if n.Value[0] == '`' {
				inspect(n, false, n.Value)
			} else {
				inspect(n, false, wordBoundary.Split(n.Value, -1)...)
			}
		}
		return true
	})
	var long []int
	for i, line := range lines {
		if columns(line) > maxColumns && !exempt[i+1] {
			long = append(long, i+1)
		}
	}
	return long
}
