package conventions

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
)

// TestDocsLinks checks the links of every page, the pages that code, chart and alerts name, and the contents.
func TestDocsLinks(t *testing.T) {
	for _, fault := range docsFaults(t, os.DirFS(".")) {
		t.Error(fault)
	}
}

func TestDocsLinksFindFaults(t *testing.T) {
	const docs = "docs" + "/" // split, so that TestDocsLinks does not take the names below for pages
	files := fstest.MapFS{}
	for name, text := range map[string]string{
		docs + "README.md":     "[a](A.md#say-x_y-it) [a](A.md#twice-1) [d](dev/README.md) [web](https://example.org)",
		docs + "A.md":          "# Say: `x_y`, it\n## Twice\n# Twice\n```\n# code\n[x](no)\n```\n[a](#code) [b](B.md)",
		docs + "alone.md":      "`[x](code.md)`",
		docs + "dev/README.md": "[a](../A.md)",
		docs + "dev/alone.md":  "",
		"a.go":                 "// " + docs + "A.md, " + docs + "A.md#never, " + docs + "GONE.md.",
		".github/a.yml":        docs + "OLD.md",
	} {
		files[name] = &fstest.MapFile{Data: []byte(text)}
	}
	want := []string{
		".github/a.yml: " + docs + "OLD.md does not exist",
		"a.go: " + docs + "A.md has no heading for #never",
		"a.go: " + docs + "GONE.md does not exist",
		docs + "A.md: " + docs + "A.md has no heading for #code",
		docs + "A.md: " + docs + "B.md does not exist",
		docs + "alone.md is not listed in " + docs + "README.md",
		docs + "dev/alone.md is not listed in " + docs + "dev/README.md",
	}
	if got := docsFaults(t, files); !slices.Equal(got, want) {
		t.Errorf("got\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// docsFaults returns the broken references of a source tree, and its pages that the contents lack.
func docsFaults(t *testing.T, tree fs.FS) (faults []string) {
	t.Helper()
	var (
		fence   = regexp.MustCompile("(?ms)^ *```.*?^ *```")
		span    = regexp.MustCompile("`[^`\n]*`")
		link    = regexp.MustCompile(`\]\(([^):\s]+)\)`) // without a colon: not a URL
		mention = regexp.MustCompile(`^docs/[\w/-]+\.md(#[\w-]+)?`)
	)
	texts := docsSources(t, tree)
	anchors := map[string][]string{}
	for name, text := range texts {
		if path.Ext(name) == ".md" {
			anchors[name] = headingAnchors(fence.ReplaceAllString(text, ""))
		}
	}
	follow := func(from, file, anchor string) {
		if _, err := fs.Stat(tree, file); err != nil {
			faults = append(faults, from+": "+file+" does not exist")
		} else if anchor != "" && !slices.Contains(anchors[file], anchor) {
			faults = append(faults, from+": "+file+" has no heading for #"+anchor)
		}
	}
	linked := map[[2]string]bool{}
	for name, text := range texts {
		for _, rest := range strings.Split(text, "docs/")[1:] {
			file, anchor, _ := strings.Cut(mention.FindString("docs/"+rest), "#")
			if file != "" && !namesOldPages(name) {
				follow(name, file, anchor)
			}
		}
		if path.Ext(name) != ".md" {
			continue
		}
		for _, m := range link.FindAllStringSubmatch(span.ReplaceAllString(fence.ReplaceAllString(text, ""), ""), -1) {
			target, anchor, _ := strings.Cut(m[1], "#")
			file := name
			if target != "" {
				file = path.Join(path.Dir(name), target)
			}
			follow(name, file, anchor)
			linked[[2]string{name, file}] = true
		}
	}
	for page := range anchors {
		contents := "docs/README.md"
		if path.Dir(page) == "docs/dev" && path.Base(page) != "README.md" {
			contents = "docs/dev/README.md"
		}
		if strings.HasPrefix(page, "docs/") && page != contents && !linked[[2]string{contents, page}] {
			faults = append(faults, page+" is not listed in "+contents)
		}
	}
	slices.Sort(faults)
	return slices.Compact(faults)
}

// namesOldPages reports whether a file keeps the paths of an earlier release.
func namesOldPages(file string) bool {
	return file == "deploy/testdata/values-1.yaml"
}

// docsSources reads the files that may refer to a page.
func docsSources(t *testing.T, tree fs.FS) map[string]string {
	t.Helper()
	kinds := []string{
		".md", ".go", ".proto", ".yaml", ".tpl", ".txt", ".txtar", ".service", ".html", ".sh", "",
		".yml", ".json", ".tmpl", ".plan", ".bash", ".js", ".py", ".java", ".xml",
	}
	texts := map[string]string{}
	err := fs.WalkDir(tree, ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case name == ".ci" || name == ".github":
			return nil
		case d.IsDir() && (d.Name()[0] == '.' || slices.Contains([]string{"bin", "node_modules", "fuzz"}, d.Name())):
			return fs.SkipDir
		case !d.Type().IsRegular() || !slices.Contains(kinds, path.Ext(name)):
			return nil
		}
		if info, err := d.Info(); err != nil || info.Size() > 1<<20 { // a binary that somebody built here
			return err
		}
		raw, err := fs.ReadFile(tree, name)
		texts[name] = string(raw)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return texts
}

// headingAnchors returns the anchors that GitHub gives the headings of a page.
func headingAnchors(page string) (anchors []string) {
	dropped := regexp.MustCompile(`\]\([^)]*\)|[^\pL\pN_ -]`)
	seen := map[string]int{}
	for _, m := range regexp.MustCompile(`(?m)^#+ +(.*)$`).FindAllStringSubmatch(page, -1) {
		anchor := strings.ReplaceAll(dropped.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-")
		if seen[anchor]++; seen[anchor] > 1 {
			anchor += "-" + strconv.Itoa(seen[anchor]-1)
		}
		anchors = append(anchors, anchor)
	}
	return anchors
}
