package main

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/packages"
)

const module = "countersign.io/countersign"

var (
	// promised matches the packages whose exported names docs/reference/compatibility.md promises.
	promised = regexp.MustCompile(`^` + regexp.QuoteMeta(module) + `/(sdk|api/\w+/v1|controller/v1alpha1)$`)
	// newCall matches the method that a generated gRPC client interface gains with each new call.
	newCall = regexp.MustCompile(`^\./api/\w+/v1\.\w+Client\.\w+: added$`)
	// position matches the line and column in a finding of buf. They move with every edit above them, which would
	// outdate the list of accepted findings.
	position = regexp.MustCompile(`(?m)^([^:]+):\d+:\d+:`)
)

// goAPI compares the exported names of the promised packages.
func goAPI(released, current string) (findings []string, err error) {
	before, err := loadModule(released)
	if err != nil {
		return nil, err
	}
	after, err := loadModule(current)
	if err != nil {
		return nil, err
	}
	for _, change := range apidiff.ModuleChanges(before, after).Changes {
		if !change.Compatible && !newCall.MatchString(change.Message) {
			findings = append(findings, change.Message)
		}
	}
	return findings, nil
}

// loadModule reads the types from the compiler's export data, so packages in the build cache cost almost nothing.
func loadModule(tree string) (*apidiff.Module, error) {
	all, err := packages.Load(&packages.Config{Dir: tree, Mode: packages.NeedName}, "./...")
	if err != nil {
		return nil, err
	}
	var paths []string
	for _, p := range all {
		if promised.MatchString(p.PkgPath) {
			paths = append(paths, p.PkgPath)
		}
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("found no promised package in %s", tree)
	}
	loaded, err := packages.Load(&packages.Config{Dir: tree, Mode: packages.NeedName | packages.NeedTypes}, paths...)
	if err != nil {
		return nil, err
	}
	m := &apidiff.Module{Path: module}
	for _, p := range loaded {
		if len(p.Errors) > 0 {
			return nil, fmt.Errorf("loading %s from %s: %w", p.PkgPath, tree, p.Errors[0])
		}
		m.Packages = append(m.Packages, p.Types)
	}
	return m, nil
}

// protobuf applies buf's PACKAGE rules, which protect the wire format, the JSON names and generated code.
func protobuf(released, current string) ([]string, error) {
	const (
		config      = `{"version":"v2","modules":[{"path":".","includes":["api"]}],"breaking":{"use":["PACKAGE"]}}`
		foundBreaks = 100 // buf's exit code
	)
	released, err := filepath.Abs(released)
	if err != nil {
		return nil, err
	}
	cmd := exec.Command("buf", "breaking", "--config", config, "--against", released, "--against-config", config)
	cmd.Dir = current
	out, err := output(cmd)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == foundBreaks {
		return strings.Split(position.ReplaceAllString(strings.TrimSpace(out), "$1: "), "\n"), nil
	}
	return nil, err
}
