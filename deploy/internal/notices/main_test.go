package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"strings"
	"testing"
)

const smallModule = `module example.org/small
go 1.26.0
require (
	example.org/tagged v1.0.0
	example.org/windows v1.0.0
	github.com/example/lib/v2 v2.1.0
)
replace (
	example.org/tagged => ./tagged
	example.org/windows => ./windows
	github.com/example/lib/v2 => ./lib
)
`

func write(t *testing.T, name, text string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// buildSmall builds the program "small" with the tag "extra", in a new working directory.
func buildSmall(t *testing.T) {
	t.Helper()
	t.Chdir(t.TempDir())
	t.Setenv("GOPROXY", "off")
	for name, text := range map[string]string{
		"go.mod":  smallModule,
		"LICENSE": "shared terms",
		"main.go": `package main; import _ "github.com/example/lib/v2/forked/used"; func main() {}`,

		"lib/go.mod":                 "module github.com/example/lib/v2",
		"lib/LICENSE.md":             "the library's terms",
		"lib/NOTICE":                 "the library's notice",
		"lib/forked/LICENSE":         "the fork's terms",
		"lib/forked/used/license.go": "package used",
		"lib/unused/LICENSE":         "terms of unused code",

		"extra.go":       "//go:build extra\n\npackage main; import _ \"example.org/tagged\"",
		"tagged/go.mod":  "module example.org/tagged",
		"tagged/COPYING": "shared terms",
		"tagged/a.go":    "package tagged",

		"main_windows.go": `package main; import _ "example.org/windows"`,
		"windows/go.mod":  "module example.org/windows",
		"windows/a.go":    "package windows",
	} {
		write(t, name, text)
	}
	if out, err := exec.Command("go", "build", "-tags=extra", "-o", "small", ".").CombinedOutput(); err != nil {
		t.Fatalf("building the program: %v: %s", err, out)
	}
}

func TestNoticesFollowWhatIsLinked(t *testing.T) {
	buildSmall(t)
	var out strings.Builder
	if err := run([]string{"small", "small"}, &out); err != nil {
		t.Fatal(err)
	}
	for text, want := range map[string]int{
		"github.com/example/lib/v2@v2.1.0\nSource: https://github.com/example/lib\n": 1,

		"the library's terms": 1, "the library's notice": 1, "the fork's terms": 1, "The Go Authors": 1,
		"example.org/tagged@v1.0.0": 1, "shared terms": 1, "same as that of LICENSE in Countersign": 1,
		"unused": 0, "package used": 0, "example.org/windows": 0, os.Getenv("PWD"): 0,
	} {
		if got := strings.Count(out.String(), text); got != want {
			t.Errorf("the notices have %q %d times, want %d:\n%s", text, got, want, &out)
		}
	}
}

func TestMissingLicenceFails(t *testing.T) {
	buildSmall(t)
	refused := func(what, want string) {
		t.Helper()
		var out strings.Builder
		if err := run([]string{"small"}, &out); err == nil || !strings.Contains(err.Error(), want) || out.Len() > 0 {
			t.Errorf("%s: got %v and %d bytes, want no output and an error with %q", what, err, out.Len(), want)
		}
	}

	_, err := noticesOf(t, "example.org/small", "windows")
	if err == nil || !strings.Contains(err.Error(), "root of example.org/windows@v1.0.0.") {
		t.Errorf("for Windows: got %v, want an error that names the module which only Windows links", err)
	}

	write(t, "lib/LICENSE.md", "\n")
	refused("an empty licence beside a notice and a fork's licence", "root of github.com/example/lib/v2@v2.1.0.")

	write(t, "go.mod", strings.Replace(smallModule, "v2.1.0", "v2.2.0", 1))
	refused("a program from other source", "Build the program again")
}

// noticesOf returns the notices of a program without building it.
func noticesOf(t *testing.T, program, system string) ([]byte, error) {
	t.Helper()
	all := components{}
	settings := []debug.BuildSetting{{Key: "GOOS", Value: system}}
	if own, ok := debug.ReadBuildInfo(); ok { // with this test's tags, no further module has to be downloaded
		settings = append(own.Settings, settings...)
	}
	if err := all.addProgram(&debug.BuildInfo{Path: program, Settings: settings}); err != nil {
		t.Fatal(err)
	}
	return all.render()
}

func TestNoticesOfCountersign(t *testing.T) {
	text, err := noticesOf(t, "countersign.io/countersign/cmd/countersign", "linux")
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"Source: https://github.com/hashicorp/raft\n", "Mozilla Public License, version 2.0",
		"cmd/console/static/idiomorph-LICENSE", "gRPC authors",
	} {
		if !strings.Contains(string(text), want) {
			t.Errorf("the notices lack %q", want)
		}
	}
}
