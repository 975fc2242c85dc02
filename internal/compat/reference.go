package main

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
)

// referencePage returns the path of a page in docs/reference.
//
// These pages are generated from the code, and "make test" fails when they are out of date. They therefore describe
// each commit in the same form, however its code is arranged.
func referencePage(tree, name string) string {
	return filepath.Join(tree, "docs/reference", name)
}

var (
	commandHeading = regexp.MustCompile(`(?m)^### (countersign\S* .*)$`)
	flagLine       = regexp.MustCompile(`(?m)^  (?:(-\w), |    )(--[\w-]+)(\S*(?: \S+)*)  +(.*)$`)
	flagDefault    = regexp.MustCompile(`\(default ("[^"]*"|\S+)\)$`)
)

// flags lists each command with its flags, their short forms, types and defaults. It asks the programs, because the
// page does not say which commands have the shared flags.
func flags(tree string) (items []string, err error) {
	page, err := os.ReadFile(referencePage(tree, "commands.md"))
	if err != nil {
		return nil, err
	}
	bin, err := os.MkdirTemp("", "compat-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(bin)
	build := exec.Command("go", "build", "-C", tree, "-buildvcs=false", "-o", bin,
		"-ldflags=-s -w -X main.version=0.0.0", "./cmd/...") // an image's default tag is the version
	if _, err := output(build); err != nil {
		return nil, err
	}
	for _, heading := range commandHeading.FindAllStringSubmatch(string(page), -1) {
		command, words := heading[1], strings.Fields(heading[1])
		help, err := output(exec.Command(filepath.Join(bin, words[0]), append([]string{"help"}, words[1:]...)...))
		if err != nil {
			return nil, err
		}
		_, table, _ := strings.Cut(help, "\nFlags:\n")
		lines := flagLine.FindAllStringSubmatch(table, -1)
		if len(lines) == 0 { // every command has at least --help
			return nil, fmt.Errorf("found no flags in the help of %s in %s", command, tree)
		}
		items = append(items, command)
		for _, m := range lines {
			short, name, kind, usage := m[1], command+" "+m[2], m[3], m[4]
			kind = strings.TrimPrefix(kind, "[=true|false]") // only newer versions of pflag print this for a switch
			items = append(items, strings.TrimSpace(name+kind+" "+flagDefault.FindString(usage)))
			if short != "" {
				items = append(items, name+" as "+short)
			}
		}
	}
	return items, nil
}

// settings lists the settings of both programs with their defaults.
func settings(tree string) (items []string, err error) {
	err = eachRow(referencePage(tree, "settings.md"), "setting", func(chapter string, cells []string) {
		program, _, _ := strings.Cut(chapter, " ")
		items = append(items, program+": "+cells[0]) // so that accepting a new default does not hide a removal
		items = append(items, fmt.Sprintf("%s: %s (default %s)", program, cells[0], cmp.Or(cells[1], "none")))
	})
	return items, err
}

// metrics lists the metrics of each program with their types, labels and label values.
func metrics(tree string) (items []string, err error) {
	err = eachRow(referencePage(tree, "metrics.md"), "metric", func(chapter string, cells []string) {
		name := chapter + ": " + cells[0]
		items = append(items, name+" "+cells[1])
		for label := range strings.SplitSeq(cells[2], "; ") {
			label, values, listed := strings.Cut(label, ": ")
			if label != "" {
				items = append(items, name+"{"+label+"}")
			}
			if listed {
				for value := range strings.SplitSeq(values, ", ") {
					items = append(items, name+"{"+label+"="+value+"}")
				}
			}
		}
	})
	return items, err
}

// eachRow calls f for the rows of the tables whose first column has the given title. A row has at least three cells.
func eachRow(file, title string, f func(chapter string, cells []string)) error {
	page, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	chapter, inTable := "", false
	for line := range strings.SplitSeq(strings.ReplaceAll(string(page), "`", ""), "\n") {
		if heading, ok := strings.CutPrefix(line, "## "); ok {
			chapter = heading
		}
		cells := strings.Split(line, "|")[1:]
		for i := range cells {
			cells[i] = strings.TrimSpace(cells[i])
		}
		switch {
		case len(cells) < 3:
			inTable = false
		case !inTable:
			inTable = cells[0] == title
		case cells[0] != "---":
			f(chapter, cells)
		}
	}
	return nil
}
