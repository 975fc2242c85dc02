package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

const (
	functionsFile = "integration/mutate/functions.txt"
	harmlessFile  = "integration/mutate/harmless.txt"
)

// target is what the two lists say about a package.
type target struct {
	functions []string
	harmless  map[string]bool // by the name of the mutant
}

// readTargets returns the listed packages by their directories.
func readTargets(root string) (map[string]target, error) {
	functions, err := readSections(filepath.Join(root, functionsFile))
	if err != nil {
		return nil, err
	}
	harmless, err := readSections(filepath.Join(root, harmlessFile))
	if err != nil {
		return nil, err
	}
	targets := map[string]target{}
	for pkg, lines := range functions {
		targets[pkg] = target{strings.Fields(strings.Join(lines, " ")), map[string]bool{}}
	}
	for pkg, lines := range harmless {
		if _, ok := targets[pkg]; !ok {
			return nil, fmt.Errorf("%s names the package %q, which is not in %s", harmlessFile, pkg, functionsFile)
		}
		for i, line := range lines {
			if isReason(line) {
				continue
			}
			if i+1 == len(lines) || !isReason(lines[i+1]) {
				return nil, fmt.Errorf("%s gives no reason for %q. Add an indented line below it", harmlessFile, line)
			}
			targets[pkg].harmless[line] = true
		}
	}
	return targets, nil
}

func isReason(line string) bool { return line[0] == ' ' || line[0] == '\t' }

// readSections returns the lines below each [heading], without comments and empty lines.
func readSections(path string) (map[string][]string, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	sections, heading := map[string][]string{}, ""
	for line := range strings.Lines(string(text)) {
		line = strings.TrimRight(line, " \t\r\n")
		switch {
		case line == "" || line[0] == '#':
		case line[0] == '[':
			heading = strings.Trim(line, "[]")
		case heading == "":
			return nil, fmt.Errorf("%s: %q comes before the first [package]", path, line)
		default:
			sections[heading] = append(sections[heading], line)
		}
	}
	return sections, nil
}
