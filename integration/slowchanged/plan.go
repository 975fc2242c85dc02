package main

import (
	_ "embed" // for areas.txt
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
)

//go:embed areas.txt
var areaList string

// An area assigns slow tests to files. Both lists hold prefixes.
type area struct{ tests, paths []string }

func areas() []area {
	var all []area
	for line := range strings.Lines(areaList) {
		words := strings.Fields(line)
		switch {
		case len(words) == 0 || words[0] == "#":
		case strings.HasPrefix(line, " "):
			last := &all[len(all)-1]
			last.paths = append(last.paths, words...)
		default:
			all = append(all, area{tests: words})
		}
	}
	return all
}

func hasAnyPrefix(s string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(s, prefix) })
}

// pathsOf returns the prefixes of the files that areas.txt assigns to a test.
func pathsOf(test slowTest) []string {
	var paths []string
	for _, a := range areas() {
		if hasAnyPrefix(test.String(), a.tests) {
			paths = append(paths, a.paths...)
		}
	}
	return paths
}

// plan returns the commands that test the changed files.
func plan(root fs.FS, changed []string) ([][]string, error) {
	tests, err := findSlowTests(root)
	if err != nil {
		return nil, err
	}
	selected := map[string][]string{}
	for _, test := range tests {
		paths := pathsOf(test)
		if slices.ContainsFunc(changed, func(file string) bool {
			return file == test.file || (hasAnyPrefix(file, paths) && !strings.HasSuffix(file, "_test.go"))
		}) {
			selected[test.suite()] = append(selected[test.suite()], test.name)
		}
	}
	var commands [][]string
	if packages := racePackages(root, changed); len(packages) > 0 {
		commands = append(commands, []string{"make", "test", "RACE=1", "PACKAGES=" + strings.Join(packages, " ")})
	}
	for _, suite := range slices.Sorted(maps.Keys(selected)) {
		pattern := "^(" + strings.Join(selected[suite], "|") + ")$"
		command := []string{"env", "SLOW=1", "SUITE=" + suite, "TEST=" + pattern, "integration/run"}
		if suite == path.Base(simulation) {
			command = []string{"env", "SLOW=1", "go", "test", "-timeout=3h", "-run", pattern, "./" + simulation}
		}
		commands = append(commands, command)
	}
	return commands, nil
}

// racePackages returns the changed packages of the product that have tests. It includes the packages above them,
// because a package such as server has most of the tests for its subpackages.
func racePackages(root fs.FS, changed []string) []string {
	var packages []string
	for _, file := range changed {
		if path.Ext(file) != ".go" || strings.HasPrefix(file, "integration/") {
			continue
		}
		var above []string
		for dir := path.Dir(file); dir != "."; dir = path.Dir(dir) {
			if _, err := fs.Stat(root, dir+"/go.mod"); err == nil {
				above = nil // make test does not cover other modules
				break
			}
			if tests, _ := fs.Glob(root, dir+"/*_test.go"); len(tests) > 0 {
				above = append(above, "./"+dir)
			}
		}
		packages = append(packages, above...)
	}
	slices.Sort(packages)
	return slices.Compact(packages)
}
