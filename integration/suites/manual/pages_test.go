//go:build integration

package manual

import (
	"strings"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/manual"
)

// saveBlock writes a file from the page's code block that begins with the given title as a comment.
func (f *fleet) saveBlock(name, page, title, path string) {
	f.t.Helper()
	_, rest, found := strings.Cut(harness.TextOf(f.t, "../"+page), "\n# "+title+"\n")
	if !found {
		f.t.Fatalf("%s has no block for %s", page, title)
	}
	block, _, _ := strings.Cut(rest, "```")
	f.run(name, "install -Dm 644 /dev/stdin "+path+" <<'END'\n"+block+"END")
}

// commandsOf returns the command lines of some sections of a page, in the order of the headings.
func (f *fleet) commandsOf(page string, headings ...string) (lines []manual.Line) {
	f.t.Helper()
	all := harness.ManualLines(f.t)
	for _, heading := range headings {
		before := len(lines)
		for _, l := range all {
			if l.Page == page && l.Under(heading) {
				lines = append(lines, l)
			}
		}
		if len(lines) == before {
			f.t.Fatalf("%s has no command lines under %q", page, heading)
		}
	}
	return lines
}

// linesOf returns the text of each of those lines.
func (f *fleet) linesOf(page string, headings ...string) (lines []string) {
	f.t.Helper()
	for _, l := range f.commandsOf(page, headings...) {
		lines = append(lines, l.Text)
	}
	return lines
}

// blocksOf is linesOf, but keeps the lines of a code block together.
func (f *fleet) blocksOf(page string, headings ...string) (blocks []string) {
	f.t.Helper()
	next := 0
	for _, l := range f.commandsOf(page, headings...) {
		if l.Number == next {
			blocks[len(blocks)-1] += "\n" + l.Text
		} else {
			blocks = append(blocks, l.Text)
		}
		next = l.Number + 1 + strings.Count(l.Text, "\n")
	}
	return blocks
}

// asTyped gives a block in parentheses the options of a person's shell, so that it must stop at a failure by itself.
func asTyped(block string) string {
	if strings.HasPrefix(block, "(\n") {
		return "set +e +o pipefail\n" + block
	}
	return block
}

// typeBlocks runs blocks on the admin's machine. Each must succeed.
func (f *fleet) typeBlocks(blocks ...string) {
	f.t.Helper()
	for _, block := range blocks {
		f.run("admin", asTyped(block))
	}
}

// blockFails checks that a block fails on the admin's machine, with want in its output.
func (f *fleet) blockFails(block, want string) {
	f.t.Helper()
	f.fails("admin", asTyped(block), want)
}
