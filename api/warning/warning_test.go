package warning

import (
	"bytes"
	"os"
	"regexp"
	"slices"
	"testing"
)

func TestNamesAreListedAndExplained(t *testing.T) {
	for file, pattern := range map[string]string{
		"warning.go": ` Name = "(.*)"`, "../../docs/reference/warnings.md": "(?m)^\\| `(\\S*)` \\|",
	} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		// The page's earlier tables repeat some of the names.
		if _, names, ok := bytes.Cut(text, []byte("\n## The names\n")); ok {
			text = names
		}
		var found []Name
		for _, m := range regexp.MustCompile(pattern).FindAllSubmatch(text, -1) {
			found = append(found, Name(m[1]))
		}
		if !slices.Equal(found, Names()) {
			t.Errorf("%s has %q, and Names %q", file, found, Names())
		}
	}
}
