// Command plaingo reports three habits that make Go hard to read, in the lines that a diff adds. make lint runs it:
//
//	git diff -U0 COMMIT -- '*.go' | go run ./integration/plaingo
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

func main() { os.Exit(run(os.Stdin, os.Stdout)) }

func run(stdin io.Reader, stdout io.Writer) (status int) {
	diff, err := io.ReadAll(stdin)
	if err != nil {
		fmt.Fprintln(stdout, "reading the diff:", err)
		return 2
	}
	added, fset := addedLines(string(diff)), token.NewFileSet()
	for _, name := range slices.Sorted(maps.Keys(added)) {
		file, err := parser.ParseFile(fset, name, nil, parser.ParseComments)
		if err != nil {
			fmt.Fprintln(stdout, err)
			return 2
		}
		if ast.IsGenerated(file) {
			continue
		}
		for n := range ast.Preorder(file) {
			at, advice := habit(n)
			if advice != "" && added[name][fset.Position(at).Line] {
				fmt.Fprintf(stdout, "%s: %s\n", fset.Position(at), advice)
				status = 1
			}
		}
	}
	return status
}

var hunk = regexp.MustCompile(`^@@ \S+ \+(\d+)`)

// addedLines returns the numbers of the added lines by file. The diff must have no context lines.
func addedLines(diff string) map[string]map[int]bool {
	added, lines, next := map[string]map[int]bool{}, map[int]bool{}, 0
	for line := range strings.Lines(diff) {
		if name, ok := strings.CutPrefix(line, "+++ "); ok {
			lines = map[int]bool{}
			if name, exists := strings.CutPrefix(strings.TrimSpace(name), "b/"); exists {
				added[name] = lines
			}
		} else if m := hunk.FindStringSubmatch(line); m != nil {
			next, _ = strconv.Atoi(m[1]) // digits
		} else if strings.HasPrefix(line, "+") {
			lines[next] = true
			next++
		}
	}
	return added
}

func habit(n ast.Node) (_ token.Pos, advice string) {
	switch n := n.(type) {
	case *ast.IfStmt:
		if n.Init != nil && !feeds(n.Init, n.Cond) {
			return n.Pos(), "the condition does not use this statement: put the statement before the if"
		}
	case *ast.BinaryExpr:
		if n.Op == token.LOR && (isAnd(n.X) || isAnd(n.Y)) {
			return n.OpPos, "&& with ||: give each part a name, or add brackets"
		}
	case *ast.CallExpr:
		if failsWithoutWords(n) {
			return n.Pos(), "a failure without a word: say what came, and what was wanted"
		}
	}
	return token.NoPos, ""
}

// feeds reports whether the statement assigns something that the condition reads.
func feeds(statement ast.Stmt, condition ast.Expr) bool {
	var assigned []ast.Expr
	switch s := statement.(type) {
	case *ast.AssignStmt:
		assigned = s.Lhs
	case *ast.IncDecStmt:
		assigned = []ast.Expr{s.X}
	}
	for n := range ast.Preorder(condition) {
		for _, target := range assigned {
			if read, ok := n.(ast.Expr); ok && types.ExprString(read) == types.ExprString(target) {
				return true
			}
		}
	}
	return false
}

func isAnd(e ast.Expr) bool {
	b, ok := e.(*ast.BinaryExpr)
	return ok && b.Op == token.LAND
}

var (
	failure   = regexp.MustCompile(`(^|\.)(t|T|tb|b|f)\.(Errorf|Fatalf)$`)
	onlyVerbs = regexp.MustCompile(`^(%[^A-Za-z]*[A-Za-z]|[^A-Za-z%])*$`)
)

func failsWithoutWords(call *ast.CallExpr) bool {
	if len(call.Args) == 0 || !failure.MatchString(types.ExprString(call.Fun)) {
		return false
	}
	format, err := strconv.Unquote(types.ExprString(call.Args[0]))
	return err == nil && onlyVerbs.MatchString(format)
}
