//go:build linux

package conventions

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// listingGo replaces the go command. For go test, it lists the packages that would be compiled.
const listingGo = `#!/bin/bash
[ "$1" = test ] || exec go "$@"
for word; do [[ $word != ./* && $word != countersign.io/* ]] || packages+=("$word"); done
exec go list -e -deps -test "${packages[@]}"
`

// compiledByMakeTest returns the packages that make test compiles with these variables.
func compiledByMakeTest(t *testing.T, variables ...string) []string {
	if _, err := exec.LookPath("make"); err != nil {
		t.Skip(err)
	}
	program := filepath.Join(t.TempDir(), "listing-go")
	if err := os.WriteFile(program, []byte(listingGo), 0o755); err != nil {
		t.Fatal(err)
	}

	cmd := exec.Command("make", append([]string{"-s", "test", "GO=" + program}, variables...)...)
	cmd.Stderr = t.Output()
	// The make that runs this test has passed its own variables on.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(setting string) bool {
		name, _, _ := strings.Cut(setting, "=")
		return slices.Contains(strings.Fields("MAKEFLAGS GOFLAGS GOTEST ALL RACE PACKAGES TESTFLAGS"), name)
	})
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("running %s: %v", cmd, err)
	}
	return strings.Split(string(out), "\n")
}

// One import in one test file would add minutes to a new user's first make test.
func TestPlainMakeTestCompilesNoLargeLibrary(t *testing.T) {
	plain := compiledByMakeTest(t)
	all := compiledByMakeTest(t, "ALL=1")
	named := compiledByMakeTest(t, "PACKAGES=./controller ./workloadapi/csi")
	if !slices.Contains(plain, "countersign.io/countersign/workloadapi/csi.test") {
		t.Fatal("a plain make test lacks the tests of workloadapi/csi")
	}

	for _, library := range []string{
		"sigs.k8s.io/controller-runtime/pkg/client", "k8s.io/client-go/kubernetes/scheme", "github.com/onsi/ginkgo/v2",
	} {
		if slices.Contains(plain, library) {
			t.Errorf("a plain make test compiles %s: give the file that needs it the line //go:build !quick, or add "+
				"its package to LEFT_OUT in the Makefile", library)
		}
		if !slices.Contains(all, library) {
			t.Errorf("make test ALL=1 leaves out the tests that use %s", library)
		}
		if !slices.Contains(named, library) {
			t.Errorf("make test leaves out the tests that use %s, although PACKAGES names them", library)
		}
	}
}
