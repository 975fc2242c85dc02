package manual

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
)

var (
	// excerpt matches a fenced block whose first line is a comment that names a file below examples.
	excerpt = regexp.MustCompile("(?m)^(```\\w*\n)[ \t]*(?:#|//) Excerpt from (.*)\n((?s:.*?))^```$")
	// gap matches the comment that stands for the lines which an excerpt leaves out.
	gap = regexp.MustCompile(`(?m)^[ \t]*(?:#|//) \.\.\.\n`)
)

// Page returns the text of a page, with the whole file in the place of each excerpt, so that a test runs the file.
//
// An excerpt is a fenced block that begins with the comment "Excerpt from examples/FILE". The comment "..." stands for
// lines that are left out. Page fails unless the page links to the file, and the file has all other lines of the
// block in the same order. The block may lack an indentation that all its lines have in the file.
func Page(root fs.FS, page string) (string, error) {
	text, err := fs.ReadFile(root, page)
	if err != nil {
		return "", err
	}

	var faults []error
	whole := excerpt.ReplaceAllStringFunc(string(text), func(block string) string {
		parts := excerpt.FindStringSubmatch(block)
		fence, name, shown := parts[1], parts[2], parts[3]

		file, err := fs.ReadFile(root, name)
		switch link := strings.Repeat("../", strings.Count(path.Clean(page), "/")) + name; {
		case err != nil:
			faults = append(faults, fmt.Errorf("%s: %w", page, err))
		case !strings.Contains(string(text), "]("+link+")"):
			faults = append(faults, fmt.Errorf("%s has an excerpt from %s, but no link to it", page, name))
		case !hasExcerpt(string(file), shown):
			faults = append(faults, fmt.Errorf("%s: the excerpt differs from %s:\n%s", page, name, shown))
		}
		return fence + string(file) + "```"
	})
	return whole, errors.Join(faults...)
}

// hasExcerpt reports whether a file has the shown lines, at any of the file's indentations.
func hasExcerpt(file, shown string) bool {
	return slices.ContainsFunc(strings.Split(file, "\n"), func(line string) bool {
		indentation := strings.TrimSuffix(line, strings.TrimLeft(line, " \t"))
		return hasPieces(file, gap.Split(shown, -1), indentation)
	})
}

// hasPieces reports whether a file has each piece as consecutive whole lines, and the pieces in this order.
func hasPieces(file string, pieces []string, indentation string) bool {
	rest := file
	for _, piece := range pieces {
		var indented string
		for line := range strings.Lines(piece) {
			if line != "\n" {
				indented += indentation
			}
			indented += line
		}

		var found bool
		if _, rest, found = strings.Cut("\n"+rest, "\n"+indented); !found {
			return false
		}
	}
	return true
}
