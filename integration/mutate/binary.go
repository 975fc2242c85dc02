package main

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// binary is a package's test program, with all its mutants compiled in.
type binary struct {
	path string
	dir  string // of the package
}

// compile writes only into work. The compiler reads the changed files through an overlay.
func compile(ctx context.Context, goCommand, dir, work string, src *source) (binary, error) {
	b := binary{path: filepath.Join(work, "mutants.test"), dir: dir}
	if err := os.MkdirAll(work, 0o750); err != nil {
		return b, err
	}
	files := map[string][]byte{
		filepath.Join(dir, "mutantswitch.go"): fmt.Appendf(nil, switchFile, src.name, len(src.mutants)),
	}
	for path := range src.files {
		files[path] = src.instrument(path)
	}
	replace := map[string]string{}
	for path, text := range files {
		replace[path] = filepath.Join(work, filepath.Base(path)+".txt") // so that ./... finds no package here
		if err := os.WriteFile(replace[path], text, 0o600); err != nil {
			return b, err
		}
	}
	overlay := filepath.Join(work, "overlay.json")
	if err := writeJSON(overlay, map[string]any{"Replace": replace}); err != nil {
		return b, err
	}
	cmd := exec.CommandContext(ctx, goCommand, "test", "-c", "-vet=off", "-overlay", overlay, "-o", b.path)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		return b, fmt.Errorf("compiling the tests: %w\n%s", err, out)
	}
	if strings.Contains(string(out), "[no test files]") { // go then leaves an earlier binary in place
		return b, errors.New("the package has no tests")
	}
	return b, nil
}

// writeJSON replaces the file in one step, so that an interrupted run leaves a complete one.
func writeJSON(path string, value any) error {
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", text, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// testdataOf lists the files in all testdata directories, because tests also read those of other packages.
func testdataOf(root string) (paths []string, err error) {
	err = fs.WalkDir(os.DirFS(root), ".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && (path == "bin" || path == ".git"):
			return fs.SkipDir
		case entry.Type().IsRegular() && slices.Contains(strings.Split(path, "/"), "testdata"):
			paths = append(paths, filepath.Join(root, path))
		}
		return nil
	})
	return paths, err
}

// fingerprint hashes the names and the contents of files.
func fingerprint(paths ...string) (string, error) {
	var sums []byte
	for _, path := range paths {
		content, err := os.ReadFile(path)
		if err != nil {
			return "", err
		}
		sums = fmt.Appendf(sums, "%q %x\n", path, sha256.Sum256(content))
	}
	return fmt.Sprintf("%x", sha256.Sum256(sums)), nil
}

var testName = regexp.MustCompile(`(?m)^(Test|Fuzz|Example)\S*$`)

func (b binary) tests(ctx context.Context) ([]string, error) {
	cmd := exec.CommandContext(ctx, b.path, "-test.list=.")
	cmd.Dir = b.dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("listing the tests: %w\n%s", err, out)
	}
	return testName.FindAllString(string(out), -1), nil
}

type outcome int

const (
	unfinished outcome = iota // it timed out, or a signal ended it
	passed
	failed
)

const noMutant = -1

// testRun is one run of one test.
type testRun struct {
	Test    string
	Outcome outcome
	Took    time.Duration
	Reached []int // the numbers of mutants
}

// run runs one test in a process of its own, with one mutant or with noMutant.
func (b binary) run(ctx context.Context, test string, mutant int, limit time.Duration) (r testRun, err error) {
	tmp, err := os.MkdirTemp("", "m") // short, because tests create sockets in it
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(tmp)) }()
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	cmd := exec.CommandContext(limited, b.path, "-test.failfast", "-test.run=^"+test+"$")
	cmd.Dir = b.dir
	cmd.Env = append(cmd.Environ(), "TMPDIR="+tmp, "MUTANTS_REACHED="+tmp, "MUTANT="+strconv.Itoa(mutant))
	start := time.Now()
	err = cmd.Run()
	r = testRun{Test: test, Took: time.Since(start)}
	switch {
	case err == nil:
		r.Outcome = passed
	case limited.Err() != nil:
		return r, ctx.Err()
	case cmd.ProcessState == nil:
		return r, err
	case cmd.ProcessState.Exited():
		r.Outcome = failed
	}
	files, err := os.ReadDir(tmp)
	for _, file := range files {
		if n, err := strconv.Atoi(file.Name()); err == nil {
			r.Reached = append(r.Reached, n)
		}
	}
	return r, err
}
