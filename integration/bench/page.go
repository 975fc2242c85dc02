package main

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
)

// page is the figures of docs/BENCHMARKS.md. Most rows come from one run, and the others name theirs in a note.
type page struct {
	machine, closing string            // the main run's first and last sentence
	lines            map[string]string // of the table, by key
	notes            []note
}

// note is a line of details on some rows.
type note struct {
	keys []string
	text string // what follows the keys, with its colon
}

const (
	anotherRun    = " (another run: see below)"
	notesBegin    = "In detail:"
	closingBegins = "On the same machine, right after:"
)

// page is this run's rows. A row that was only measured along with one that was asked for may be incomplete.
func (b *bench) page(m machine) *page {
	p := &page{machine: m.String() + ".", lines: map[string]string{}}
	p.closing = fmt.Sprintf("%s one P-256 signature %.0f us, one verification %.0f us, x509.CreateCertificate %.0f us.",
		closingBegins, us(m.sign), us(m.verify), us(m.create))
	for _, r := range b.rows {
		if !b.only.MatchString(r.key) {
			continue
		}
		res := b.results[r.key]
		p.lines[r.key] = fmt.Sprintf("| %s | %s | %s | %s | %s | %s | %s |",
			r.what, r.reference, r.limit, r.bar, r.moonshot, res.measured(), res.verdict())
		if res != nil {
			for _, n := range res.notes {
				p.notes = append(p.notes, note{[]string{r.key}, ": " + n})
			}
		}
	}
	return p
}

// parsePage reads what render wrote. It drops the rows that the table no longer has.
func parsePage(text string, rows []*row) *page {
	p := &page{lines: map[string]string{}}
	keyList := regexp.MustCompile("^- (`[^`]+`(?:, `[^`]+`)*)(.*)")
	inNotes := false
	for line := range strings.SplitSeq(text, "\n") {
		switch found := keyList.FindStringSubmatch(line); {
		case strings.HasPrefix(line, "| "):
			i := slices.IndexFunc(rows, func(r *row) bool { return strings.HasPrefix(line, "| "+r.what+" | ") })
			if i >= 0 {
				p.lines[rows[i].key] = line
			}
		case strings.Contains(line, "stolen by the host") && len(p.lines) == 0:
			p.machine = line
		case line == notesBegin:
			inNotes = true
		case strings.HasPrefix(line, closingBegins):
			p.closing, inNotes = line, false
		case inNotes && found != nil:
			n := note{text: found[2]}
			for pattern := range strings.SplitSeq(strings.ReplaceAll(found[1], "`", ""), ", ") {
				for _, r := range rows {
					if ok, _ := path.Match(pattern, r.key); ok {
						n.keys = append(n.keys, r.key)
					}
				}
			}
			p.notes = append(p.notes, n)
		}
	}
	return p
}

// cells returns what the list of short rows repeats of a table's line.
func cells(line string) (bar, measured, verdict string) {
	c := append(make([]string, 4), strings.Split(strings.Trim(line, "| "), " | ")...)
	return c[len(c)-4], c[len(c)-2], c[len(c)-1]
}

func hasFigures(line string) bool { return line != "" && !strings.Contains(line, "| not measured") }

// merge takes a run's rows, with their notes. A row that the run could not measure keeps its figures. If the run is of
// all rows, which an empty only means, it becomes the main run.
func (p *page) merge(run *page, rows []*row, only string) {
	var taken, kept []string
	for _, r := range rows {
		switch old, line := p.lines[r.key], run.lines[r.key]; {
		case hasFigures(line), line != "" && !hasFigures(old):
			taken, p.lines[r.key] = append(taken, r.key), line
		case old != "" && !strings.Contains(old, anotherRun):
			kept = append(kept, r.key)
		}
	}
	for i, n := range p.notes {
		p.notes[i].keys = slices.DeleteFunc(n.keys, func(k string) bool { return slices.Contains(taken, k) })
	}
	if only == "" || p.machine == "" {
		p.attribute(kept, "an earlier run of all rows", p)
		p.machine, p.closing = run.machine, run.closing
	} else {
		p.attribute(taken, fmt.Sprintf("`go run ./integration/bench -only '%s' -update`", only), run)
	}
	for _, n := range run.notes {
		if slices.Contains(taken, n.keys[0]) {
			p.notes = append(p.notes, n)
		}
	}
}

// attribute says that some rows are not of the main run.
func (p *page) attribute(keys []string, how string, run *page) {
	for _, k := range keys {
		p.lines[k] = strings.TrimSuffix(p.lines[k], " |") + anotherRun + " |"
	}
	p.notes = append(p.notes, note{keys, fmt.Sprintf(": from %s. %s %s", how, run.machine, run.closing)})
}

// render is the table, what is short, and the notes in the table's order.
func (p *page) render(rows []*row) string {
	var w strings.Builder
	fmt.Fprintf(&w, "%s\n\n", p.machine)
	tableHead(&w, "what a user feels or pays", "reference", "limit", "our bar", "moonshot", "measured", "verdict")
	var short, notes []string
	for _, r := range rows {
		if line := p.lines[r.key]; line != "" {
			fmt.Fprintln(&w, line)
			bar, measured, v := cells(line)
			if v = strings.TrimSuffix(v, anotherRun); !strings.HasPrefix(v, "meets") && v != "no bar" {
				short = append(short,
					fmt.Sprintf("- %s (`%s`): %s: bar %s, measured %s", r.what, r.key, v, bar, measured))
			}
		}
		for _, n := range p.notes {
			if len(n.keys) > 0 && n.keys[0] == r.key {
				notes = append(notes, "- `"+strings.Join(n.keys, "`, `")+"`"+n.text)
			}
		}
	}
	if len(short) == 0 {
		fmt.Fprintln(&w, "\nNothing is short of its bar.")
	} else {
		fmt.Fprintf(&w, "\nShort of its bar:\n\n%s\n", strings.Join(short, "\n"))
	}
	if len(notes) > 0 {
		fmt.Fprintf(&w, "\n%s\n\n%s\n", notesBegin, strings.Join(notes, "\n"))
	}
	fmt.Fprintf(&w, "\n%s\n", p.closing)
	return w.String()
}
