//go:build integration

package mesh

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestTutorialOnKubernetes types docs/start/kubernetes-tutorial.md as it stands, and checks each line's output.
func TestTutorialOnKubernetes(t *testing.T) {
	harness.Slow(t, "apt:python3")
	harness.TypesManual(t)
	p := newMeshCluster(t, "example.org")
	p.must(p.N.Build(p.Ctx, shopImages(p)...))
	p.installMesh()
	examples, err := filepath.Abs("../examples")
	p.must(errors.Join(err, os.Symlink(examples, filepath.Join(p.m.Dir, "examples"))))
	t.Cleanup(func() {
		if t.Failed() {
			p.in(t, "shop").showPods()
		}
	})

	shell := "shopt -s expand_aliases; exec 2>&1\n" // what the reader's shell remembers
	for _, l := range harness.DutyLines(t) {
		typeIt := func() error {
			out, _, err := p.m.Run(shell + l.Text)
			if !l.Shows(out) {
				return fmt.Errorf("the page shows other output:\n%s", l.Output)
			}
			if strings.Contains(l.Output, "terminated with exit code") { // the page shows a failure
				harness.NoteRun(t, l.Text)
				return nil
			}
			return err
		}
		// Rules reach a proxy, and its records reach the members, a moment after the line before.
		if strings.Contains(l.Text, " curl ") || strings.Contains(l.Text, "audit query") {
			p.eventually(l.Where(), typeIt)
		} else if err := typeIt(); err != nil {
			t.Fatalf("%s: %v", l.Where(), err)
		}
		if strings.HasPrefix(l.Text, "alias ") {
			shell += l.Text + "\n"
		}
	}
}

// shopImages stand in for the public images that the sample shop names. They have Debian's builds of the programs.
func shopImages(p *meshPlay) []node.Image {
	p.T.Helper()
	program, err := filepath.EvalSymlinks("/usr/bin/python3")
	p.must(err)
	python := node.Image{Name: "docker.io/library/python:3.15-slim"}
	p.must(errors.Join(python.AddLinked("", program), python.AddFolder("", "/usr/lib/"+filepath.Base(program))))
	python.Files["/python3"] = program
	maps.DeleteFunc(python.Files, func(name, _ string) bool { return name == program || filepath.Ext(name) == ".a" })

	curl := node.Image{Name: "docker.io/curlimages/curl:8.11.1"}
	p.must(errors.Join(curl.AddLinked("/usr/bin", "/usr/bin/curl"), curl.AddLinked("/bin", "/bin/sleep")))

	postgres := p.tools(harness.Bin)
	postgres.Name, postgres.Programs = "docker.io/library/postgres:17", nil
	postgres.Files["/psql"] = filepath.Join(p.T.TempDir(), "psql") // PATH is /, where psql itself cannot run
	p.must(errors.Join(postgres.AddLinked("/bin", "/bin/cat"),
		os.WriteFile(postgres.Files["/psql"], []byte("#!/bin/sh\nexec /bin/psql \"$@\"\n"), 0o644),
		os.WriteFile(postgres.Files["/etc/passwd"], []byte("postgres:x:999:999::/tmp:/bin/sh\n"), 0o644)))
	return []node.Image{python, curl, postgres}
}
