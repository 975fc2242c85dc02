// Command notices prints the licences and notices of all code that the given programs link. Every package and image
// carries its output. Run it in the module from which the programs were built:
//
//	go run ./deploy/internal/notices bin/countersign bin/countersign-agent
//
// It reads only the source that the build has read, so it needs no network. It fails if a module has no licence.
package main

import (
	"bytes"
	"debug/buildinfo"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const preface = `Licences and notices

This file lists the code that is part of these programs, with its licences and notices.
Each third-party module is used unmodified, and its source is at the address below its name.
That includes the modules under the Mozilla Public License. To get exactly the source that was
compiled, run: go mod download -json MODULE@VERSION
`

func main() {
	if err := run(os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "notices:", err)
		os.Exit(1)
	}
}

func run(programs []string, stdout io.Writer) error {
	if len(programs) == 0 {
		return errors.New("no program was given. Name the built programs, such as bin/countersign")
	}

	all := components{}
	for _, program := range programs {
		info, err := buildinfo.ReadFile(program)
		if err != nil {
			return err
		}
		if err := all.addProgram(info); err != nil {
			return fmt.Errorf("%s: %w", program, err)
		}
	}

	text, err := all.render()
	if err != nil {
		return err
	}
	_, err = stdout.Write(text)
	return err
}

// render returns the file. It names no path of this machine, so that a release stays reproducible. Many modules have
// the same licence, so each text is printed only once.
func (all components) render() ([]byte, error) {
	out := bytes.NewBufferString(preface)
	printedAt := map[string]string{}
	var unlicensed []string
	for _, name := range slices.Sorted(maps.Keys(all)) {
		c := all[name]
		fmt.Fprintf(out, "\n%s\n%s\n", strings.Repeat("=", 80), name)
		if c.source != "" {
			fmt.Fprintf(out, "Source: %s\n", c.source)
		}

		files, err := c.legalFiles()
		if err != nil {
			return nil, err
		}
		licensed := false
		for _, file := range files {
			data, err := os.ReadFile(filepath.Join(c.root, file))
			if err != nil {
				return nil, err
			}
			if len(bytes.TrimSpace(data)) == 0 {
				continue
			}
			licensed = licensed || coversModule(file)

			text := strings.Trim(string(data), "\r\n")
			if first, ok := printedAt[text]; ok {
				text = "The text is the same as that of " + first + ", above."
			} else {
				printedAt[text] = file + " in " + name
			}
			fmt.Fprintf(out, "\n--- %s ---\n\n%s\n", file, text)
		}
		if !licensed {
			unlicensed = append(unlicensed, name)
		}
	}

	if len(unlicensed) > 0 {
		return nil, fmt.Errorf("found no licence file (such as LICENSE or COPYING) at the root of %s. Code without a "+
			"licence cannot be distributed, so use a version that has one, or remove the dependency",
			strings.Join(unlicensed, ", "))
	}
	return out.Bytes(), nil
}
