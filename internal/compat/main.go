// Command compat compares two source trees and lists what would break a user of the older one. "make compat" runs it
// on the last release and the working tree. It is a module of its own, so that its dependencies reach no binary of
// the product.
package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// A check returns one line for each incompatible change between the trees in two folders.
type check struct {
	name string
	run  func(released, current string) ([]string, error)
}

var checks = []check{
	{"go", goAPI},
	{"protobuf", protobuf},
	{"flags", missing(flags)},
	{"settings", missing(settings)},
	{"metrics", missing(metrics)},
	{"resources", resources},
	{"chart", chartSchema},
	{"chart-defaults", missing(chartDefaults)},
}

func main() {
	if err := run(os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "compat:", err)
		os.Exit(1)
	}
}

func run(args []string, stdout io.Writer) error {
	f := flag.NewFlagSet("compat", flag.ContinueOnError)
	only := f.String("only", "", "run only the check of this name")
	acceptedFile := f.String("accepted", "accepted.txt", "file with the deliberate breaks and the harmless findings")
	if err := f.Parse(args); err != nil {
		return err
	}
	if f.NArg() != 2 {
		return errors.New("name two folders: the released source and the current source")
	}
	selected := slices.DeleteFunc(slices.Clone(checks), func(c check) bool { return *only != "" && c.name != *only })
	if len(selected) == 0 {
		return fmt.Errorf("-only %s: there is no such check", *only)
	}
	accepted, err := readAccepted(*acceptedFile, f.Arg(1))
	if err != nil {
		return err
	}
	var failures []error
	for _, c := range selected {
		findings, err := c.run(f.Arg(0), f.Arg(1))
		if err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", c.name, err))
			continue
		}
		findings = unexpected(c.name, findings, accepted)
		for _, finding := range findings {
			fmt.Fprintln(stdout, finding)
		}
		if len(findings) > 0 {
			failures = append(failures, fmt.Errorf("%s: incompatible with the release (docs/dev/RELEASING.md)", c.name))
		} else {
			fmt.Fprintf(stdout, "ok  %s\n", c.name)
		}
	}
	return errors.Join(failures...)
}

// unexpected returns a line for each finding of a check that is not accepted, and for each accepted one that the check
// no longer has. The latter would let the same break pass later without a decision.
func unexpected(check string, findings, accepted []string) (lines []string) {
	for _, finding := range findings {
		if line := check + ": " + finding; !slices.Contains(accepted, line) {
			lines = append(lines, line)
		}
	}
	for _, line := range accepted {
		finding, ofCheck := strings.CutPrefix(line, check+": ")
		if ofCheck && !slices.Contains(findings, finding) {
			lines = append(lines, "no longer found, so delete it from the accepted findings: "+line)
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// missing makes a check from a function that lists what a tree offers. All that the release offered must remain.
func missing(list func(tree string) ([]string, error)) func(released, current string) ([]string, error) {
	return func(released, current string) (findings []string, err error) {
		before, err := list(released)
		if err != nil {
			return nil, err
		}
		if len(before) == 0 {
			return nil, fmt.Errorf("found nothing to compare in %s", released)
		}
		after, err := list(current)
		if err != nil {
			return nil, err
		}
		for _, item := range before {
			if !slices.Contains(after, item) {
				findings = append(findings, item+": removed or changed")
			}
		}
		return findings, nil
	}
}

// output runs a command and returns its standard output, also if it fails.
func output(cmd *exec.Cmd) (string, error) {
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("running %s: %w\n%s", cmd, err, &stderr)
	}
	return string(out), err
}
