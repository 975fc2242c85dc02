package main

import (
	"cmp"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/template"
)

// The page is made from pageTemplate and publishedFile. Both paths are relative to the project's folder.
const (
	pageFile      = "docs/reference/benchmarks.md"
	publishedFile = "integration/bench/published.json"
)

//go:embed page.md.tmpl
var pageTemplate string

// onPage reports whether the page shows a row. The others only hold the product to a bar, in the terminal.
func onPage(key string) bool { return strings.Contains(pageTemplate, strconv.Quote(key)) }

// stolenNote is what a run prints about a busy host. The page has no use for the number.
var stolenNote = regexp.MustCompile(` \(the host took [^)]*\)`)

// published holds the latest measurement of each row. All are from one machine, so that readers can compare them.
type published struct {
	Machine string                 `json:"machine"`
	Rows    map[string]measurement `json:"rows"`
}

type measurement struct {
	Figure string `json:"figure"`
	Peer   string `json:"peer,omitempty"` // only if it was measured in the same run
	Commit string `json:"commit"`
}

func readPublished(root string) (published, error) {
	p := published{}
	data, err := os.ReadFile(filepath.Join(root, publishedFile))
	if err == nil {
		err = json.Unmarshal(data, &p)
	}
	if err != nil {
		return p, fmt.Errorf("reading %s: %w", publishedFile, err)
	}
	return p, nil
}

// publish stores the rows that this run was asked for and has measured, and writes the page. A row that was only
// measured along with another may be incomplete. Earlier rows stay if they are from the same machine.
func (b *bench) publish(m machine) error {
	p, err := readPublished(b.root)
	if err != nil {
		return err
	}
	for key, res := range b.results {
		if onPage(key) && b.only.MatchString(key) && res.err == nil && len(res.checks) > 0 {
			if p.Machine != m.brief() {
				b.say("dropping the rows that were measured on another machine")
				p = published{Machine: m.brief(), Rows: map[string]measurement{}}
			}
			figure := stolenNote.ReplaceAllString(res.measured(), " (on a busy host)")
			p.Rows[key] = measurement{Figure: figure, Peer: res.peer, Commit: m.commit}
		}
	}
	data, err := json.MarshalIndent(p, "", "  ")
	if err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(b.root, publishedFile), append(data, '\n'), 0o644); err != nil {
		return err
	}
	page, err := p.render(b.root, b.rows)
	if err != nil {
		return err
	}
	b.say("writing %s", pageFile)
	return os.WriteFile(filepath.Join(b.root, pageFile), []byte(page), 0o644)
}

// render returns the new page. It copies each pagePart from the current page.
func (p published) render(root string, rows []*row) (string, error) {
	t, err := template.New(pageFile).Funcs(template.FuncMap{
		"table": func(keys ...string) (string, error) { return p.table(rows, keys) },
		"part": func(name string) (string, error) {
			_, part, _, err := cutPage(filepath.Join(root, pageFile), name)
			return part, err
		},
	}).Parse(pageTemplate)
	if err != nil {
		return "", err
	}
	var page strings.Builder
	err = t.Execute(&page, p)
	return page.String(), err
}

// table shows the measured rows with these keys. It has a column for the peer only if one of them has a peer.
func (p published) table(rows []*row, keys []string) (string, error) {
	lines, peers := [][]string{{"Measurement", "Result", "Peer"}, {"---", "---", "---"}}, false
	for _, key := range keys {
		i := slices.IndexFunc(rows, func(r *row) bool { return r.key == key })
		if i < 0 {
			return "", fmt.Errorf("no row has the key %q", key)
		}
		if m, ok := p.Rows[key]; ok {
			peers = peers || m.Peer != ""
			lines = append(lines, []string{rows[i].what, m.Figure, cmp.Or(m.Peer, "-")})
		}
	}
	var w strings.Builder
	for _, cells := range lines {
		if !peers {
			cells = cells[:2]
		}
		tableRow(&w, cells...)
	}
	return w.String(), nil
}
