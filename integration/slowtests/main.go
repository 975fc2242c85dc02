// Command slowtests finds the tests of which all or a part runs only if SLOW is set. It reads their source, so nobody
// has to list a new one. Each line of its output has a test, and then the tools that the test gives to harness.Slow.
//
//	$ go run ./integration/slowtests integration/suites/secrets
//	secrets/TestKMS kubeapi kubernetes
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
)

const harnessDir = "integration/internal/harness"

func main() {
	for _, dir := range os.Args[1:] {
		lines, err := slowTests(os.DirFS("."), path.Clean(dir))
		if err != nil {
			fmt.Fprintln(os.Stderr, "slowtests:", err)
			os.Exit(1)
		}
		for _, line := range lines {
			fmt.Println(line)
		}
	}
}

// slowTests returns the lines of output for one package.
func slowTests(root fs.FS, dir string) ([]string, error) {
	x := index{files: token.NewFileSet(), users: map[string][]string{}, tools: map[string][]string{}}
	for _, dir := range []string{harnessDir, dir} {
		if err := x.addPackage(root, dir); err != nil {
			return nil, err
		}
	}

	toolsOf := map[string][]string{}
	for _, tool := range slices.Sorted(maps.Keys(x.tools)) {
		for _, test := range x.testsThatReach(x.tools[tool]...) {
			toolsOf[test] = append(toolsOf[test], tool)
		}
	}

	var lines []string
	for _, test := range x.testsThatReach(`"SLOW"`) {
		words := append([]string{path.Base(dir) + "/" + test}, toolsOf[test]...)
		lines = append(lines, strings.Join(words, " "))
	}
	return lines, nil
}

// An index says which functions and variables mention which others. It compares names without resolving them, so it
// may take a quick test for a slow one, which only costs time.
type index struct {
	files *token.FileSet
	users map[string][]string // for each identifier or literal, the declarations that mention it
	tools map[string][]string // for each tool, the declarations that give it to Slow
}

func (x index) addPackage(root fs.FS, dir string) error {
	entries, err := fs.ReadDir(root, dir)
	if err != nil {
		return err
	}

	for _, entry := range entries {
		if path.Ext(entry.Name()) != ".go" {
			continue
		}
		name := path.Join(dir, entry.Name())
		source, err := fs.ReadFile(root, name)
		if err != nil {
			return err
		}
		file, err := parser.ParseFile(x.files, name, source, parser.SkipObjectResolution)
		if err != nil {
			return err
		}

		for declaration, name := range declarations(file) {
			if err := x.addDeclaration(name, declaration); err != nil {
				return err
			}
		}
	}
	return nil
}

// declarations returns a file's functions and the values of its variables, with their names.
func declarations(file *ast.File) map[ast.Node]string {
	found := map[ast.Node]string{}
	ast.Inspect(file, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.FuncDecl:
			found[node] = node.Name.Name
			return false
		case *ast.ValueSpec:
			for i, value := range node.Values {
				found[value] = node.Names[i].Name
			}
			return false
		}
		return true
	})
	return found
}

func (x index) addDeclaration(name string, declaration ast.Node) error {
	for node := range ast.Preorder(declaration) {
		switch node := node.(type) {
		case *ast.Ident:
			x.users[node.Name] = append(x.users[node.Name], name)
		case *ast.BasicLit:
			x.users[node.Value] = append(x.users[node.Value], name)
		case *ast.CallExpr:
			for _, argument := range toolArguments(node) {
				literal, ok := argument.(*ast.BasicLit)
				if !ok {
					return fmt.Errorf("%s: name each tool of harness.Slow with a string literal, so that it can be "+
						"installed before the test loses its network", x.files.Position(argument.Pos()))
				}
				tool := strings.Trim(literal.Value, "\"`")
				x.tools[tool] = append(x.tools[tool], name)
			}
		}
	}
	return nil
}

func toolArguments(call *ast.CallExpr) []ast.Expr {
	function := call.Fun
	if selector, ok := function.(*ast.SelectorExpr); ok {
		function = selector.Sel
	}
	if name, ok := function.(*ast.Ident); ok && name.Name == "Slow" && len(call.Args) > 0 {
		return call.Args[1:]
	}
	return nil
}

// testsThatReach returns the tests that mention one of the words, directly or through other declarations.
func (x index) testsThatReach(words ...string) []string {
	var tests []string
	seen := map[string]bool{"TestMain": true}
	for queue := slices.Clone(words); len(queue) > 0; queue = queue[1:] {
		word := queue[0]
		if seen[word] {
			continue
		}
		seen[word] = true
		queue = append(queue, x.users[word]...)
		if strings.HasPrefix(word, "Test") {
			tests = append(tests, word)
		}
	}

	slices.Sort(tests)
	return tests
}
