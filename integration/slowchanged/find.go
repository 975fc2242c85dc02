package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"slices"
	"strings"
)

// simulation is the only directory with slow tests that is not a suite.
const simulation = "integration/simulation"

// A slowTest is a test of which all or a part runs only if SLOW is set.
type slowTest struct{ file, name string }

func (t slowTest) suite() string  { return path.Base(path.Dir(t.file)) }
func (t slowTest) String() string { return t.suite() + "/" + t.name }

// findSlowTests reads the slow tests from the source, so that a new one cannot be forgotten in areas.txt.
func findSlowTests(root fs.FS) ([]slowTest, error) {
	suites, err := fs.Glob(root, "integration/suites/*")
	if err != nil {
		return nil, err
	}
	var found []slowTest
	for _, dir := range append(suites, simulation) {
		functions, err := parseFunctions(root, dir)
		if err != nil {
			return nil, err
		}
		// A function is slow if it mentions one of these words, or another slow function.
		slow := []string{"Slow", "SlowEnabled", "BuildRelease", `"SLOW"`}
		for i := 0; i < len(slow); i++ {
			for _, f := range functions {
				if f.mentions[slow[i]] && !slices.Contains(slow, f.name) {
					slow = append(slow, f.name)
				}
			}
		}
		for _, f := range functions {
			if slices.Contains(slow, f.name) && strings.HasPrefix(f.name, "Test") && f.name != "TestMain" {
				found = append(found, slowTest{f.file, f.name})
			}
		}
	}
	return found, nil
}

type function struct {
	file, name string
	mentions   map[string]bool // its identifiers and literals
}

func parseFunctions(root fs.FS, dir string) ([]function, error) {
	files, err := fs.Glob(root, dir+"/*.go")
	if err != nil {
		return nil, err
	}
	var functions []function
	for _, file := range files {
		source, err := fs.ReadFile(root, file)
		if err != nil {
			return nil, err
		}
		parsed, err := parser.ParseFile(token.NewFileSet(), file, source, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		for _, decl := range parsed.Decls {
			if f, ok := decl.(*ast.FuncDecl); ok {
				functions = append(functions, function{file, f.Name.Name, wordsOf(f)})
			}
		}
	}
	return functions, nil
}

func wordsOf(f *ast.FuncDecl) map[string]bool {
	words := map[string]bool{}
	for node := range ast.Preorder(f) {
		switch node := node.(type) {
		case *ast.Ident:
			words[node.Name] = true
		case *ast.BasicLit:
			words[node.Value] = true
		}
	}
	return words
}
