package main

import (
	"bytes"
	"cmp"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A mutant replaces a condition, or a part of one, with a constant.
type mutant struct {
	name       string // unique in its package, and without a line number, so that it outlasts unrelated edits
	start, end token.Position
	value      bool
}

// source is a package with the mutants of its listed functions.
type source struct {
	name    string
	files   map[string][]byte // those that have a listed function, by path
	mutants []mutant
}

// readSource finds the mutants of the functions in a directory.
func readSource(dir string, functions []string) (*source, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	src, fset, found := &source{files: map[string][]byte{}}, token.NewFileSet(), map[string]bool{}
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			continue
		}
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		file, err := parser.ParseFile(fset, path, text, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		for _, decl := range file.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok || !slices.Contains(functions, nameOf(fn)) {
				continue
			}
			f := finder{fset: fset, text: text, function: nameOf(fn), seen: map[ast.Expr]bool{}}
			f.search(fn.Type, fn.Body)
			found[f.function] = len(f.mutants) > 0
			src.name, src.files[path] = file.Name.Name, text
			src.mutants = append(src.mutants, f.mutants...)
		}
	}
	for _, name := range functions {
		if !found[name] {
			return nil, fmt.Errorf("function %s was not found, or has no condition. Update %s", name, functionsFile)
		}
	}
	count := map[string]int{}
	for i, m := range src.mutants {
		count[m.name]++
		if count[m.name] > 1 {
			src.mutants[i].name += fmt.Sprintf(" (%d)", count[m.name])
		}
	}
	return src, nil
}

func nameOf(fn *ast.FuncDecl) string {
	if fn.Recv == nil {
		return fn.Name.Name
	}
	return strings.TrimPrefix(types.ExprString(fn.Recv.List[0].Type), "*") + "." + fn.Name.Name
}

// finder collects the mutants of one function.
type finder struct {
	fset     *token.FileSet
	text     []byte
	function string
	seen     map[ast.Expr]bool // the parts of the conditions that were found so far
	mutants  []mutant
}

func (f *finder) search(signature *ast.FuncType, body *ast.BlockStmt) {
	isPredicate := signature.Results.NumFields() == 1 && types.ExprString(signature.Results.List[0].Type) == "bool"
	ast.Inspect(body, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.FuncLit:
			f.search(n.Type, n.Body)
			return false
		case *ast.IfStmt:
			f.branch(n.Cond, n.Body.List)
		case *ast.SwitchStmt:
			if n.Tag == nil {
				f.cases(n.Body.List)
			}
		case *ast.ForStmt:
			f.condition(n.Cond, false) // with true, the loop would not end
		case *ast.ReturnStmt:
			if isPredicate && len(n.Results) == 1 {
				f.condition(n.Results[0], false, true)
			}
		case *ast.CallExpr:
			if types.ExprString(n.Fun) == "l.require" { // a rule of the certificate lint
				f.condition(n.Args[0], true)
			}
		case *ast.BinaryExpr:
			if n.Op.Precedence() <= token.EQL.Precedence() { // a comparison, && or ||
				f.condition(n, false, true)
			}
		case *ast.UnaryExpr:
			if n.Op == token.NOT {
				f.condition(n, false, true)
			}
		}
		return true
	})
}

func (f *finder) cases(clauses []ast.Stmt) {
	for _, stmt := range clauses {
		clause := stmt.(*ast.CaseClause)
		for _, cond := range clause.List {
			f.branch(cond, clause.Body)
		}
	}
}

// branch leaves out the mutants that only return an error more often, because those cannot grant access.
func (f *finder) branch(cond ast.Expr, body []ast.Stmt) {
	if returnsError(cond, body) {
		f.condition(cond, false)
	} else {
		f.condition(cond, false, true)
	}
}

// errorMakers never return nil.
var errorMakers = []string{"fmt.Errorf", "errors.New", "refused", "refuseProvided", "bad", "malformed", "finalError"}

func returnsError(cond ast.Expr, body []ast.Stmt) bool {
	if len(body) == 0 {
		return false
	}
	ret, ok := body[0].(*ast.ReturnStmt)
	if !ok || len(ret.Results) == 0 {
		return false
	}
	last := ret.Results[len(ret.Results)-1]
	if call, ok := last.(*ast.CallExpr); ok {
		return slices.Contains(errorMakers, types.ExprString(call.Fun))
	}
	return types.ExprString(last) == "err" && types.ExprString(cond) == "err != nil"
}

// condition adds the mutants that make a condition have each of the values more often.
func (f *finder) condition(e ast.Expr, values ...bool) {
	if e == nil || f.seen[e] || slices.Contains([]string{"true", "false"}, types.ExprString(e)) {
		return
	}
	for _, value := range values {
		f.add(f.parts(e, value))
	}
}

type replacement struct {
	expr  ast.Expr
	value bool
}

// parts returns the smallest replacements that move an expression towards a value. Towards true, a && b loses either
// operand. Towards false, both operands would have the same effect, so the whole is replaced once.
func (f *finder) parts(e ast.Expr, value bool) []replacement {
	f.seen[e] = true
	whole := []replacement{{e, value}}
	switch e := e.(type) {
	case *ast.ParenExpr:
		return f.parts(e.X, value)
	case *ast.UnaryExpr:
		if inner := f.parts(e.X, !value); len(inner) > 1 {
			return inner
		}
	case *ast.BinaryExpr:
		if e.Op != token.LAND && e.Op != token.LOR {
			return whole
		}
		removesOperand := value == (e.Op == token.LAND)
		var smaller []replacement
		for _, operand := range []ast.Expr{e.X, e.Y} {
			if inner := f.parts(operand, value); removesOperand || len(inner) > 1 {
				smaller = append(smaller, inner...)
			}
		}
		if len(smaller) > 0 {
			return smaller
		}
	}
	return whole
}

func (f *finder) add(replacements []replacement) {
	for _, r := range replacements {
		start, end := f.fset.Position(r.expr.Pos()), f.fset.Position(r.expr.End())
		text := strings.Join(strings.Fields(string(f.text[start.Offset:end.Offset])), " ")
		name := fmt.Sprintf("%s: %s => %t", f.function, text, r.value)
		f.mutants = append(f.mutants, mutant{name, start, end, r.value})
	}
}

// instrument wraps each mutant's expression in a call of mutantSwitch. All lines keep their numbers.
func (s *source) instrument(path string) []byte {
	type insertion struct {
		offset, length int
		text           string
	}
	var all []insertion
	for i, m := range s.mutants {
		if m.start.Filename == path {
			call := fmt.Sprintf("mutantSwitch(%d, %t, ", i, m.value)
			all = append(all, insertion{m.start.Offset, m.end.Offset - m.start.Offset, call})
			all = append(all, insertion{m.end.Offset, 0, ")"})
		}
	}
	// Of two expressions that start together, the longer one encloses the other.
	slices.SortStableFunc(all, func(a, b insertion) int { return cmp.Or(a.offset-b.offset, b.length-a.length) })
	var out bytes.Buffer
	done := 0
	for _, in := range all {
		out.Write(s.files[path][done:in.offset])
		out.WriteString(in.text)
		done = in.offset
	}
	out.Write(s.files[path][done:])
	return out.Bytes()
}

// switchFile is added to the package. MUTANT is the number of the active mutant. A test reaches a mutant if the real
// condition differs from the constant at least once, and then leaves a file with its number in MUTANTS_REACHED.
const switchFile = `package %s

import (
	"os"
	"strconv"
	"sync/atomic"
)

var (
	mutantActive, mutantUnset = strconv.Atoi(os.Getenv("MUTANT"))
	mutantDirectory           = os.Getenv("MUTANTS_REACHED")
	mutantReached             [%d]atomic.Bool
)

func mutantSwitch(n int, constant, actual bool) bool {
	if actual != constant && mutantDirectory != "" && !mutantReached[n].Swap(true) {
		if err := os.WriteFile(mutantDirectory+"/"+strconv.Itoa(n), nil, 0o600); err != nil {
			panic(err)
		}
	}
	if mutantUnset == nil && n == mutantActive {
		return constant
	}
	return actual
}
`
