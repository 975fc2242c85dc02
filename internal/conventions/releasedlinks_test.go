package conventions

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// TestReleasedLinks checks the pages and headings that the messages, alerts and chart of the last release name. That
// release stays in use, so today's code is not enough to tell which headings may go.
func TestReleasedLinks(t *testing.T) {
	list, err := os.ReadFile("internal/conventions/testdata/released.links")
	if err != nil || len(list) == 0 {
		t.Fatalf("read %d bytes of links, with error %v", len(list), err)
	}

	texts := docsSources(t, os.DirFS("."))
	for link := range strings.FieldsSeq(string(list)) {
		page, anchor, _ := strings.Cut(link, "#")
		switch {
		case texts[page] == "":
			t.Errorf("the last release names %s, so keep that page, with a link if its text has moved", link)
		case anchor != "" && !slices.Contains(headingAnchors(texts[page]), anchor):
			t.Errorf("the last release names %s, so keep that heading, with a link if its text has moved", link)
		}
	}
}
