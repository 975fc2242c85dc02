package conventions

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// The README is the only page that names the current version, and the version of Go that builds everything. The module
// of the packages needs a newer Go than the others.
func TestREADMENamesTheVersions(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		return strings.TrimSpace(string(text))
	}
	goVersion := regexp.MustCompile(`(?m)^go (\S+)$`).FindStringSubmatch(read("go.mod"))
	if goVersion == nil {
		t.Fatal("go.mod names no version of Go")
	}

	readme, version := read("README.md"), read("internal/version/VERSION")
	for _, want := range []string{"version " + version + ".", "Go " + goVersion[1] + " or later"} {
		if !strings.Contains(readme, want) {
			t.Errorf("README.md does not say %q", want)
		}
	}
}
