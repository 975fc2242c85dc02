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

var notPromised = regexp.MustCompile(`(/internal|^` + module + `/integration)(/|$)`)

// goAPI compares the exported names of all importable packages.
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
		if !change.Compatible && !onlyMoved(change.Message) {
			findings = append(findings, change.Message)
		}
	}
	return findings, nil
}

var (
	changedType    = regexp.MustCompile(`: changed from (.+) to (.+)$`)
	internalFolder = regexp.MustCompile(regexp.QuoteMeta(module) + `/(\w+/)*internal/(\w+/)*`)
)

// onlyMoved reports whether two types differ only in the folders of internal packages, which no outside program can
// name.
func onlyMoved(change string) bool {
	m := changedType.FindStringSubmatch(change)
	withoutFolders := func(typ string) string { return internalFolder.ReplaceAllString(typ, "internal/") }
	return m != nil && m[1] != m[2] && withoutFolders(m[1]) == withoutFolders(m[2])
}

// loadModule reads the types from the compiler's export data, so packages in the build cache cost almost nothing.
func loadModule(tree string) (*apidiff.Module, error) {
	all, err := packages.Load(&packages.Config{Dir: tree, Mode: packages.NeedName | packages.NeedFiles}, "./...")
	if err != nil {
		return nil, err
	}
	var paths []string
	for _, p := range all {
		if p.Name != "main" && len(p.GoFiles) > 0 && !notPromised.MatchString(p.PkgPath) {
			paths = append(paths, p.PkgPath)
		}
	}
	if len(paths) == 0 {
		return nil, fmt.Errorf("found no importable package in %s", tree)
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
		return strings.Split(strings.TrimSpace(out), "\n"), nil
	}
	return nil, err
}
