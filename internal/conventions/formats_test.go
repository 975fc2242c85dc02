package conventions

import (
	"go/ast"
	"os"
	"regexp"
	"testing"
)

// TestHouseFormats: every sample and test that docs/dev/FORMATS.md names is there.
func TestHouseFormats(t *testing.T) {
	page, err := os.ReadFile("docs/dev/FORMATS.md")
	if err != nil {
		t.Fatalf("cannot read the list of formats: %v", err)
	}
	tests := map[string]bool{}
	for _, s := range sources(t) {
		for _, d := range s.file.Decls {
			if f, ok := d.(*ast.FuncDecl); ok && s.test {
				tests[f.Name.Name] = true
			}
		}
	}
	samples := regexp.MustCompile("`([a-z0-9/]+/testdata/[^`]+)`").FindAllSubmatch(page, -1)
	named := regexp.MustCompile(`\b(Test|Fuzz)[A-Z]\w+`).FindAllString(string(page), -1)
	if len(samples) < 20 || len(named) < 20 {
		t.Fatalf("found only %d samples and %d tests", len(samples), len(named))
	}
	for _, m := range samples {
		if _, err := os.Stat(string(m[1])); err != nil {
			t.Errorf("docs/dev/FORMATS.md: %v", err)
		}
	}
	for _, name := range named {
		if !tests[name] {
			t.Errorf("docs/dev/FORMATS.md names %s, and there is no such test", name)
		}
	}
}
