package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// pagePart is a text that make scale or the section breadth writes between two marks in a page of the manual.
type pagePart struct{ file, name, text string }

const generatedEnd = "<!-- End of the generated part. -->\n"

func generatedBegin(name string) string {
	return "<!-- Written by integration/bench (" + name + "); do not edit from here to the end mark. -->\n"
}

// cutPage reads a page, and splits it around the named part. The part includes its marks.
func cutPage(path, name string) (before, part, after string, err error) {
	page, err := os.ReadFile(path)
	if err != nil {
		return "", "", "", err
	}

	begin := generatedBegin(name)
	before, rest, _ := strings.Cut(string(page), begin)
	text, after, ok := strings.Cut(rest, generatedEnd)
	// A mark within the text means that the end mark belongs to the next part.
	if !ok || strings.Contains(text, "<!--") {
		return "", "", "", fmt.Errorf("%s lacks the line %q or the line %q after it", path, begin, generatedEnd)
	}
	return before, begin + text + generatedEnd, after, nil
}

// write replaces the part in its page, and keeps the rest of the page.
func (p pagePart) write(root string) error {
	path := filepath.Join(root, p.file)
	before, _, after, err := cutPage(path, p.name)
	if err != nil {
		return fmt.Errorf("writing the results: %w", err)
	}
	return os.WriteFile(path, []byte(before+generatedBegin(p.name)+"\n"+p.text+"\n"+generatedEnd+after), 0o644)
}
