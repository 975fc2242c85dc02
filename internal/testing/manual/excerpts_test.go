package manual

import (
	"strings"
	"testing"
	"testing/fstest"
)

func TestPageReplacesExcerpts(t *testing.T) {
	const (
		file    = "a:\n  b: 1\n\n  c: 2\n  d:\n    e: 3\n"
		link    = "[a](../examples/a.yaml)\n"
		opening = "```yaml\n# Excerpt from examples/a.yaml\n"
		other   = "```yaml\nf: 4\n```\n"
		differs = "the excerpt differs"
	)
	for _, c := range []struct{ name, before, shown, fault string }{
		{"consecutive lines", link + opening, "a:\n  b: 1\n", ""},
		{"a gap", link + opening, "a:\n  # ...\n  d:\n", ""},
		{"less indentation", link + opening, "b: 1\n\nc: 2\n# ...\n  e: 3\n", ""},
		{"a changed value", link + opening, "b: 2\n", differs},
		{"the end of a line", link + opening, "1\n", differs},
		{"the start of a line", link + opening, "b:\n", differs},
		{"a gap without its comment", link + opening, "b: 1\nd:\n", differs},
		{"another order", link + opening, "c: 2\n# ...\nb: 1\n", differs},
		{"another nesting", link + opening, "b: 1\n# ...\ne: 3\n", differs},
		{"no link", opening, "a:\n", "no link"},
		{"no file", link + "```go\n// Excerpt from examples/b.go\n", "a:\n", "does not exist"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := Page(fstest.MapFS{
				"examples/a.yaml": {Data: []byte(file)},
				"pages/page.md":   {Data: []byte(c.before + c.shown + "```\n" + other)},
			}, "pages/page.md")

			if c.fault != "" {
				if err == nil || !strings.Contains(err.Error(), c.fault) {
					t.Errorf("Page failed with %v, want an error with %q", err, c.fault)
				}
			} else if want := link + "```yaml\n" + file + "```\n" + other; err != nil || got != want {
				t.Errorf("Page = %q, %v, want %q", got, err, want)
			}
		})
	}
}
