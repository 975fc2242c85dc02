package admin

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

func pathOf(c *cobra.Command) string { return strings.TrimPrefix(c.CommandPath(), "countersign ") }

// subcommand returns the command with a path below c, or nil.
func subcommand(c *cobra.Command, path string) *cobra.Command {
	if found, rest, err := c.Find(strings.Fields(path)); err == nil && len(rest) == 0 && found != c {
		return found
	}
	return nil
}

// TestGrammarOfVerbs checks that whatever can be listed can be shown, and is made by create and removed by delete.
func TestGrammarOfVerbs(t *testing.T) {
	aliases := map[string]string{
		"add": "create", "put": "create", "set": "create", "bind": "create", "members": "list",
		"destroy": "delete", "unbind": "delete", "remove": "delete", "evict": "delete", "revoke": "delete",
	}
	otherMeaning := map[string]string{
		"bundle set": "it only replaces", "bundle revoke": "it removes an authority, and bundle delete a federation",
	}
	for _, c := range clidoc.Leaves(newRoot()) {
		// An alias is the same command, and so has the same flags and confirmations.
		if alias := aliases[c.Name()]; alias != "" &&
			(subcommand(c.Parent(), alias) == c) != (otherMeaning[pathOf(c)] == "") {
			t.Errorf("%s: it has the alias %s: %t", pathOf(c), alias, c.HasAlias(alias))
		}
		if subcommand(c.Parent(), "list") != c {
			continue
		}
		if c.Flag("id") == nil {
			t.Errorf("%s has no --id, want filters in its behaviour", pathOf(c))
		}
		if subcommand(c.Parent(), "show") == nil {
			t.Errorf("%s: the group needs a show, which showFromList can make", pathOf(c))
		}
	}
}

// TestGrammarOfLists checks that a list has a filter for each of the fields that its records have, and that the group's
// commands take the name that it prints.
func TestGrammarOfLists(t *testing.T) {
	anyMember(t, "a", "")
	showsFromList := []string{
		"acme client", "authority", "cluster", "database", "kube", "role", "secret policy", "token",
	}
	lists := 0
	for _, list := range clidoc.Leaves(newRoot()) {
		if subcommand(list.Parent(), "list") != list || list.Flag("socket") == nil { // login.txtar has the contexts
			continue
		}
		path := pathOf(list.Parent())
		fromList := slices.Contains(showsFromList, path)
		run := func(verb string, more ...string) (int, string) {
			code, out, errOut := runAlone(t, append(strings.Fields(path+" "+verb), more...))
			if code != cli.ExitOK {
				out += errOut
			}
			return code, out
		}
		_, all := run("list -o json")
		for flag, field := range map[string]string{"id": "", "selector": "selectors", "owner": "managed_by"} {
			has := field == "" || strings.Contains(all, `"`+field+`"`)
			if has != (list.Flag(flag) != nil) {
				t.Errorf("%s list: its records have %s: %t, but --%s says otherwise", path, field, has, flag)
			} else if code, out := run("list -o name", "--"+flag, "unix:uid:7"); has && (code != 0 || out != "") {
				t.Errorf("%s list --%s: want nothing, got %d: %s", path, flag, code, out)
			}
		}
		if _, out := run("list -o json --id a"); !json.Valid([]byte(out)) || !strings.Contains(out, `"a"`) {
			t.Errorf("%s list --id a: got %s", path, out)
		}
		_, names := run("list -o name")
		name, _, _ := strings.Cut(names, "\n")
		if code, out := run("show -o name", name); fromList && (code != 0 || out != name+"\n") {
			t.Errorf("%s show %q: got %d: %s", path, name, code, out)
		}
		if code, out := run("show b"); fromList && code != cli.ExitNotFound {
			t.Errorf("%s show b: got %d: %s", path, code, out)
		}
		lists++
	}
	if lists < 15 {
		t.Errorf("only %d lists", lists)
	}
}

// TestGrammarOfDryRuns goes by the members' own table of calls: a command that makes a change has --dry-run, and then
// makes none.
func TestGrammarOfDryRuns(t *testing.T) {
	made, operations := observeChanges(t), withoutDryRun(t)
	root, changing := newRoot(), 0
	walk(t, "a", "json", func(path string, _ int, _, _ string) {
		c := subcommand(root, path)
		if len(made()) == 0 || slices.Contains(operations, path) {
			return
		}
		if changing++; c.Flag("dry-run") == nil {
			t.Errorf("%s makes a change, and has no --dry-run", path)
			return
		}
		code, out, errOut := runAlone(t, append(walkArgs(c, "a", "json"), "--dry-run"))
		if methods := made(); len(methods) > 0 || code == cli.ExitUsage {
			t.Errorf("%s --dry-run called %v, and exited with %d: %s%s", path, methods, code, out, errOut)
		}
	})
	if changing < 35 {
		t.Errorf("only %d commands made a change", changing)
	}
	for _, path := range []string{
		"bundle set", "database add", "federation accept", "migrate spire start", "secret import",
	} { // walk does not get as far as their change
		if subcommand(root, path).Flag("dry-run") == nil {
			t.Errorf("%s has no --dry-run", path)
		}
	}
}
