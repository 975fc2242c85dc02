package conventions

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestReleasedLinks checks the pages and headings that the messages, alerts and charts of past releases name. Those
// releases stay in use, so today's code is not enough to tell which headings may go.
func TestReleasedLinks(t *testing.T) {
	list, err := os.ReadFile("internal/conventions/testdata/released.links")
	if err != nil || len(list) == 0 {
		t.Fatalf("read %d bytes of links, with error %v", len(list), err)
	}

	texts := docsSources(t, os.DirFS("."))
	moved := map[string]string{}
	row := regexp.MustCompile("(?m)^\\| `(.+)` \\| .*\\]\\(([^)#]+)")
	for _, m := range row.FindAllStringSubmatch(texts["docs/moved-pages.md"], -1) {
		moved[m[1]] = "docs/" + m[2]
	}

	for link := range strings.FieldsSeq(string(list)) {
		page, anchor, _ := strings.Cut(link, "#")
		if texts[page] == "" {
			if moved[link] != "" {
				continue // TestDocsLinks checks where the row leads.
			}
			page = moved[page]
		}

		switch {
		case texts[page] == "":
			t.Errorf("a release names %s, so add the page to docs/moved-pages.md", link)
		case anchor != "" && !slices.Contains(headingAnchors(texts[page]), anchor):
			t.Errorf("a release names %s, so keep that heading in %s, with a link if its text has moved", link, page)
		}
	}
}
