package admin

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

// These tests hold the whole command tree to what the head of docs/reference/commands.md promises. TestCommands covers
// mistyped command lines, grammar_test.go the verbs and dry runs, and walk_test.go the JSON documents.

// ownReports are the commands whose standard output says what they did.
var ownReports = []string{
	"authority taint", "bundle activate", "bundle change", "bundle prepare", "bundle revoke", "bundle rollback",
	"bundle rotate", "bundle set", "bundle taint", "jwt mint", "seal drop", "bundle allow-root",
}

func TestPromiseOfConfirmations(t *testing.T) {
	made := observeChanges(t)
	confirmation := regexp.MustCompile(`(?m)^(The cluster is already|[A-Z][a-z]+ed) .*\n\z`)
	root, confirmed := newRoot(), 0
	walk(t, "a", "table", func(path string, code int, out, errOut string) {
		c, said := subcommand(root, path), confirmation.FindString(errOut)
		switch changed := len(made()) > 0; {
		case !changed || code != cli.ExitOK:
			if said != "" {
				t.Errorf("%s changed nothing, but says %q", path, said)
			}
			return
		case slices.Contains(ownReports, path):
			if out == "" {
				t.Errorf("%s prints nothing, want its report", path)
			}
			return
		}
		confirmed++
		named := regexp.MustCompile(` a\b`).MatchString(said)
		if said == "" || (!named && regexp.MustCompile(` (NAME|\S*ID|TRUST|PREFIX)`).MatchString(c.Use)) {
			t.Errorf("%s says %q, want a confirmation with the name", path, errOut)
		}
		for _, args := range [][]string{
			walkArgs(c, "a", "json"), walkArgs(c, "a", "name"), append(walkArgs(c, "a", "table"), "--dry-run"),
		} {
			if _, _, errOut := runAlone(t, args); confirmation.MatchString(errOut) {
				t.Errorf("%v says %q, want no confirmation", args, errOut)
			}
		}
		made()
	})
	if confirmed < 40 {
		t.Errorf("only %d commands confirmed a change, want at least 40", confirmed)
	}
	anyMember(t, "", "it is not there")
	walk(t, "a", "table", func(path string, _ int, _, errOut string) {
		if regexp.MustCompile(`(?m)^[A-Z][a-z]+ed `).MatchString(errOut) {
			t.Errorf("%s failed, but says %q", path, errOut)
		}
	})
}

// withoutDryRun returns the commands that the manual exempts from --dry-run.
func withoutDryRun(t *testing.T) (paths []string) {
	t.Helper()
	page, err := os.ReadFile("../../../docs/reference/commands.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Dry runs\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, row := range regexp.MustCompile("(?m)^\\| `([^|]+)` \\|").FindAllStringSubmatch(section, -1) {
		paths = append(paths, strings.Split(row[1], "`, `")...)
	}
	return paths
}

// TestGrammarOfDryRuns runs the dry runs. This test covers the commands that it cannot run, and the exemptions.
func TestPromiseOfDryRuns(t *testing.T) {
	root, exempt := newRoot(), withoutDryRun(t)
	readOnly := []string{
		"audit verify", "backup inspect", "backup rehearse", "console", "debug", "diff", "federation invite",
		"intention simulate", "controller webhook",
	}
	for _, path := range slices.Concat(notWalked, exempt) {
		want := !slices.Contains(exempt, path) && !slices.Contains(readOnly, path)
		if got := subcommand(root, path).Flag("dry-run") != nil; got != want {
			t.Errorf("%s has --dry-run: %t, want %t as docs/reference/commands.md says", path, got, want)
		}
	}
}

func TestPromiseThatARejectedDryRunChangesNothing(t *testing.T) {
	calls := make(chan string, 10)
	observedMember(t, "", "this member has no such dry run", func(method string, _ proto.Message) { calls <- method })
	file := filepath.Join(t.TempDir(), "empty.yaml")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for want, args := range map[string][]string{
		"/Try":  {"cluster", "finish-upgrade", "--dry-run"},
		"/Diff": {"apply", "--dry-run", "--allow-empty", "-f", file},
	} {
		code, _, errOut := runAlone(t, args)
		if code == cli.ExitOK || len(calls) != 1 {
			t.Fatalf("%v exits with %d after %d calls (%s), want a failure after one", args, code, len(calls), errOut)
		}
		if got := <-calls; !strings.HasSuffix(got, want) {
			t.Errorf("%v called %s, want %s", args, got, want)
		}
	}
}

func TestPromiseOfNames(t *testing.T) {
	anyMember(t, "a", "")
	root := newRoot()
	walk(t, "a", "name", func(path string, _ int, _, errOut string) {
		c := subcommand(root, path)
		verbs := []string{"list", "members", "show", "create", "update"}
		want := slices.Contains(verbs, c.Name()) || c.HasAlias("create")
		if got := !strings.Contains(errOut, "does not support -o name"); got != want {
			t.Errorf("%s supports -o name: %t, want %t", path, got, want)
		}
	})
}

func TestPromiseOfRequiredFlags(t *testing.T) {
	anyMember(t, "", "no call is expected")
	required := 0
	for _, c := range clidoc.Leaves(newRoot()) {
		c.Flags().VisitAll(func(f *pflag.Flag) {
			if f.Annotations[cobra.BashCompOneRequiredFlag] == nil {
				return
			}
			required++
			args := strings.Fields(pathOf(c))
			if strings.Contains(c.Use, " NAME") {
				args = append(args, "a")
			}
			if code, _, errOut := runAlone(t, args); code != cli.ExitUsage || !strings.Contains(errOut, "--"+f.Name) {
				t.Errorf("%v exits with %d (%s), want 2 and the name --%s", args, code, errOut, f.Name)
			}
		})
	}
	if required < 5 {
		t.Errorf("found only %d required flags, want at least 5", required)
	}
}

func TestHelpStartsWithFirstCommands(t *testing.T) {
	_, out, _ := command("--help")
	head, _, _ := strings.Cut(out, "Usage:")
	first := regexp.MustCompile(`(?m)^  (\w.+?)  `).FindAllStringSubmatch(head, -1)
	if len(first) != 9 {
		t.Errorf("the help starts with %d commands, want 9:\n%s", len(first), head)
	}
	for _, line := range first {
		if c := subcommand(newRoot(), line[1]); c == nil || !c.Runnable() {
			t.Errorf("the help suggests %q, want a command that exists", line[1])
		}
	}
}

func TestHelpLabelsPreviews(t *testing.T) {
	for path, want := range map[string]int{
		"database": 0, "database add": 2, "database show": 0, "scope": 0, "scope create": 0, "kube join": 0,
		"kube leave": 0, "kube add": 0, "secret": 0,
	} {
		_, out, _ := runAlone(t, strings.Fields(path+" --help"))
		head, _, _ := strings.Cut(out, "Usage:")
		if got := strings.Count(head, "(preview)"); got != want {
			t.Errorf("the help of %s has the label %d times, want %d:\n%s", path, got, want, head)
		}
	}
}
