// Package conventions holds the tests that read the whole repository: its layout, the rules for imports, and the habits
// that a reader relies on. docs/dev/ARCHITECTURE.md describes the design that they protect.
package conventions

import (
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
)

const module = "countersign.io/countersign"

// TestMain runs the tests in the repository's root, so that they read and report paths from there.
//
// It also turns off the log of opened files, without which "go test" caches no result. That log starts too late to
// record the change of directory, so "go test" would watch the wrong files and repeat an old success.
func TestMain(m *testing.M) {
	flag.Parse()
	if err := errors.Join(os.Chdir("../.."), flag.Set("test.testlogfile", "")); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	m.Run()
}

type source struct {
	path string // slash-separated, from the root
	pkg  string // folder
	test bool
	file *ast.File
	fset *token.FileSet
}

func sources(t *testing.T) []source {
	t.Helper()
	out, err := parseSources()
	if err != nil {
		t.Fatalf("cannot parse the sources: %v", err)
	}
	if len(out) < 50 {
		t.Fatalf("found only %d source files: this test looks in the wrong place", len(out))
	}
	return out
}

// parseSources parses the module once for all tests.
var parseSources = sync.OnceValues(func() ([]source, error) {
	var out []source
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			if name := d.Name(); name != "." && (strings.HasPrefix(name, ".") || name == "testdata" || name == "bin") {
				return filepath.SkipDir
			}
			if _, err := os.Stat(filepath.Join(path, "go.mod")); err == nil && path != "." {
				return filepath.SkipDir // a module of its own
			}
			return nil
		}
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, ".pb.go") {
			return nil
		}
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		fset := token.NewFileSet()
		f, err := parser.ParseFile(fset, path, data, parser.ParseComments)
		if err != nil {
			return err
		}
		out = append(out, source{
			path: filepath.ToSlash(path), pkg: filepath.ToSlash(filepath.Dir(path)),
			test: strings.HasSuffix(path, "_test.go"),
			file: f, fset: fset,
		})
		return nil
	})
	return out, err
})

func imports(s source) []string {
	var out []string
	for _, i := range s.file.Imports {
		if p, ok := strings.CutPrefix(strings.Trim(i.Path.Value, `"`), module+"/"); ok {
			out = append(out, p)
		}
	}
	return out
}

func importsName(s source, pkg string) bool {
	return slices.ContainsFunc(s.file.Imports, func(i *ast.ImportSpec) bool {
		return i.Name.String() == pkg || filepath.Base(strings.Trim(i.Path.Value, `"`)) == pkg
	})
}

func name(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return name(e.X) + "." + e.Sel.Name
	}
	return ""
}

func under(pkg string, folders ...string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return strings.HasPrefix(pkg+"/", folder+"/") })
}

func inServer(pkg string) bool { return areaOf(pkg) == "server" }
