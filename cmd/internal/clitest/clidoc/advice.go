package clidoc

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// notVerbs follow the name of a group of commands in a sentence, or in the label of a signature or key.
var notVerbs = []string{"and", "manages", "checkpoint", "fingerprint", "lasting", "message"}

// CheckAdvice checks each call of the program in the strings of the product: its command and its flags must exist.
// A sentence may go on after a call, so arguments are not counted.
func CheckAdvice(t *testing.T, root *cobra.Command) {
	t.Helper()
	joints := regexp.MustCompile(`"\s*\+\s*"|(?m)^\s*//.*`)
	call := regexp.MustCompile(`[ "(]` + root.Name() + `((?: [a-z][a-z0-9-]*)+)((?: [-%A-Z][-%\w./=]*)*)`)
	source, calls := os.DirFS("../../.."), 0
	err := fs.WalkDir(source, ".", func(path string, _ fs.DirEntry, err error) error {
		if path == "integration" {
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := fs.ReadFile(source, path)
		if !strings.Contains(string(text), root.Name()+" ") {
			return err
		}
		for _, found := range call.FindAllStringSubmatch(joints.ReplaceAllString(string(text), ""), -1) {
			cmd, rest, _ := root.Find(strings.Fields(found[1]))
			if cmd == root { // the program's name in a sentence
				continue
			}
			calls++
			if !cmd.Runnable() && len(rest) > 0 && !slices.Contains(notVerbs, rest[0]) {
				t.Errorf("%s: %s: there is no such command", path, found[0])
			}
			for word := range strings.FieldsSeq(found[2]) {
				name, isFlag := strings.CutPrefix(strings.TrimRight(word, "."), "--")
				name, _, _ = strings.Cut(name, "=")
				literal := name != "" && name != "help" && !strings.Contains(name, "%")
				if isFlag && literal && cmd.Runnable() && cmd.Flag(name) == nil {
					t.Errorf("%s: %s: there is no flag --%s", path, found[0], name)
				}
			}
		}
		return err
	})
	if err != nil || calls < 20 {
		t.Errorf("found %d calls of %s, want 20 or more: %v", calls, root.Name(), err)
	}
}
