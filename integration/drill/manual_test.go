//go:build integration

package drill

import (
	"cmp"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/manual"
)

// A release is a commit's manual. Its package is in the machines' folder /packages/at-COMMIT.
type release struct {
	t      *testing.T
	commit string // "" for the working tree
	name   string // of the commit, also for the working tree
	source string
	lines  []manual.Line
	spans  []manual.Line // the code in the prose
}

func loadRelease(t *testing.T, commit string) *release {
	r := &release{t: t, commit: commit, name: describe(commit), source: harness.SourceOf(t, commit)}
	lines, err := manual.Read(os.DirFS(r.source))
	if err != nil {
		t.Fatal(err)
	}
	spans, err := manual.Mentions(os.DirFS(r.source))
	if err != nil {
		t.Fatal(err)
	}
	r.lines, r.spans = lines, spans
	comment := regexp.MustCompile(` +# .*$`)
	for i := range r.lines {
		r.lines[i].Text = comment.ReplaceAllString(r.lines[i].Text, "")
	}
	return r
}

func (r *release) folder() string { return "at-" + r.commit }

// page returns a page's text, or "" if the release has no such page.
func (r *release) page(name string) string {
	text, err := os.ReadFile(filepath.Join(r.source, "docs", name+".md"))
	if err != nil && !os.IsNotExist(err) {
		r.t.Fatal(err)
	}
	return string(text)
}

// locate splits "PAGE: words".
func (r *release) locate(quotation string) (page, words string) {
	page, words, _ = strings.Cut(quotation, ": ")
	harness.TextOf(r.t, "../docs/"+page+".md") // fails for a misspelled page, which would otherwise only skip a step
	return page, words
}

func (r *release) has(page, words string) bool {
	return strings.Contains(strings.Join(strings.Fields(r.page(page)), " "), words)
}

// says reports whether the manual has a quotation, which is written "PAGE: words".
func (r *release) says(quotation string) bool {
	return r.has(r.locate(quotation))
}

// command returns the command line for "PAGE: words", or else the code span. Each pair of values replaces a placeholder
// or an example.
func (r *release) command(quotation string, values ...string) string {
	r.t.Helper()
	page, words := r.locate(quotation)
	found := cmp.Or(find(r.lines, page, words), find(r.spans, page, words))
	if found == "" {
		r.t.Fatalf("docs/%s.md has no command with %q", page, words)
	}
	return r.fill(found, values)
}

// find returns the line of a page that is these words, or else the first that has them.
func find(lines []manual.Line, page, words string) (found string) {
	for _, l := range lines {
		isFirst := found == "" && strings.Contains(l.Text, words)
		if l.Page == "docs/"+page+".md" && (isFirst || l.Text == words) {
			found = l.Text
		}
	}
	return found
}

// block returns the first fenced block that has the words of "PAGE: words", with values as for command.
func (r *release) block(quotation string, values ...string) string {
	r.t.Helper()
	page, words := r.locate(quotation)
	whole, err := manual.Page(os.DirFS(r.source), "docs/"+page+".md")
	if err != nil {
		r.t.Fatalf("reading the manual: %v", err)
	}
	for i, text := range strings.Split(whole, "```") {
		if i%2 == 1 && strings.Contains(text, words) {
			_, body, _ := strings.Cut(text, "\n")
			return r.fill(body, values)
		}
	}
	r.t.Fatalf("docs/%s.md has no block with %q", page, words)
	return ""
}

func (r *release) fill(text string, values []string) string {
	r.t.Helper()
	for pair := range slices.Chunk(values, 2) {
		if !strings.Contains(text, pair[0]) {
			r.t.Fatalf("the manual no longer has %q in: %s", pair[0], text)
		}
	}
	return strings.NewReplacer(values...).Replace(text)
}
