package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

const upgradeNotes = "docs/reference/upgrade-notes.md"

// readAccepted returns the findings that a list such as accepted.txt accepts, whose first lines describe its form. The
// steps that it quotes must be in the upgrade notes of the tree.
func readAccepted(file, tree string) (accepted []string, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	notes, err := os.ReadFile(filepath.Join(tree, upgradeNotes))
	if err != nil {
		return nil, err
	}

	for paragraph := range strings.SplitSeq(string(text), "\n\n") {
		g := parseGroup(paragraph)
		if len(g.findings) == 0 {
			continue
		}
		if err := g.check(string(notes)); err != nil {
			return nil, fmt.Errorf("%s: the group of %q %w", file, g.findings[0], err)
		}
		accepted = append(accepted, g.findings...)
	}
	return accepted, nil
}

// A group is a paragraph of the list: findings, and the reason for which they are accepted.
type group struct {
	harmless string // why no user is affected
	gain     string // what users gain by the break
	step     string // words of the upgrade notes
	findings []string
}

func parseGroup(paragraph string) (g group) {
	for line := range strings.Lines(paragraph) {
		line = strings.TrimSpace(line)
		label, value, _ := strings.Cut(line, ": ")
		switch {
		case label == "# Harmless":
			g.harmless = value
		case label == "# Break":
			g.gain = value
		case label == "# Step":
			g.step = value
		case line != "" && !strings.HasPrefix(line, "#"):
			g.findings = append(g.findings, line)
		}
	}
	return g
}

func (g group) check(notes string) error {
	oneLine := func(s string) string { return strings.Join(strings.Fields(s), " ") }
	switch {
	case (g.harmless == "") == (g.gain == ""):
		return fmt.Errorf("needs either a line %q or a line %q", "# Harmless: WHY", "# Break: WHAT USERS GAIN")
	case g.gain != "" && g.step == "":
		return fmt.Errorf("is a break, so it needs a line %q that quotes %s", "# Step: WORDS", upgradeNotes)
	case !strings.Contains(oneLine(notes), oneLine(g.step)):
		return fmt.Errorf("quotes the step %q, which is not in %s", g.step, upgradeNotes)
	}
	return nil
}
