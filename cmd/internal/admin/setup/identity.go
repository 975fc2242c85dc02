package setup

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/text/shellword"
)

// This file notices that an agent's saved identity is not the one that the caller of init means: the machine is a clone
// of another, or the token is for another cluster. It guards against mistakes, and changes no trust.

const startOverPage = "docs/operate/agents.md#start-over"

// nameFile holds the machine's name. A token does not show its name, and older agents would reject a new setting.
func (a *Answers) nameFile() string { return filepath.Join(a.Dir, "agent.name") }

// checkName rejects an agent's --name if the machine was set up under another name.
func (a *Answers) checkName() error {
	if a.Role != RoleAgent || a.Name == "" {
		return nil
	}
	if err := identity.CheckAgentName(a.Name); err != nil {
		return fmt.Errorf("--name: %w", err)
	}

	raw, err := input.ReadFile(a.nameFile(), 4096)
	if err == nil {
		raw, err = textfile.Value(raw)
	}
	a.found.name = string(raw)
	if a.ReplaceToken || a.found.name == a.Name || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("reading the machine's name: %w", err)
	}

	cure := "To join it"
	if a.found.joined {
		cure = "If it is a clone, do not evict its agent, which the original uses too. " + a.startOver() +
			". Then, to join it"
	}
	return fmt.Errorf("%w: --name is %q, but %s says that this machine was set up as %.100q. Nothing was changed. %s "+
		"under the new name, run: `countersign init agent --replace-token --name %s --token-file FILE --start`",
		identity.ErrPrecondition, a.Name, a.nameFile(), a.found.name, cure, shellword.Quote(a.Name))
}

// storeName runs after the token is stored, so that an interrupted command never leaves a new name with the old token.
func (a *Answers) storeName(out io.Writer) error {
	if a.Role != RoleAgent || a.Name == a.found.name {
		return nil
	}
	if err := durable.WriteFile(a.nameFile(), []byte(a.Name+"\n"), 0o644); err != nil {
		return err
	}

	a.result.Changed = true
	fmt.Fprintln(out, "Wrote", a.nameFile())
	return nil
}

// startOver says how to make the agent forget its identity and its cluster.
func (a *Answers) startOver() string {
	var paths []string
	for _, path := range []string{a.found.keyFile, a.found.stateDir} {
		if path != "" {
			paths = append(paths, shellword.Quote(path))
		}
	}
	return "Stop the agent, and delete " + strings.Join(paths, " and ") + " (" + startOverPage + ")"
}

// renamed reports whether --replace-token has given another name to a machine that had one.
func (a *Answers) renamed() bool { return a.found.name != "" && a.found.name != a.Name }

// hasUnknownPin reports whether the token pins none of the roots that the agent has saved.
func (a *Answers) hasUnknownPin() bool {
	text, _ := textfile.Value(a.token) // a token that is not text does not parse
	t, err := node.ParseToken(string(text))
	return err == nil && len(a.found.pins) > 0 && !slices.Contains(a.found.pins, t.Pin)
}

// warnOfOldIdentity writes to standard error, so that the warnings also appear with -o json.
func (a *Answers) warnOfOldIdentity(stderr io.Writer) {
	if a.Role != RoleAgent || !a.found.joined {
		return
	}

	if a.hasUnknownPin() {
		cli.Messagef(stderr, "Warning: this machine does not know the token's CA pin. Either its cluster has a new "+
			"authority, or the token is for another cluster. To move to another cluster, the machine must start "+
			"over. %s. Then repeat this command, and start the agent", a.startOver())
	}
	switch {
	case a.renamed():
		cli.Messagef(stderr, "Warning: the agent still has the identity of %q. If this machine is a clone, do not "+
			"evict that agent, which the original uses too. %s. Then start the agent before the token expires",
			a.found.name, a.startOver())
	case a.Ensure && a.Name != a.found.name:
		cli.Messagef(stderr, "Note: this machine joined before its name was recorded, so init cannot tell whether it "+
			"is a clone. To see whether it has its own agent, run this on a member: `countersign agent show %s`",
			shellword.Quote(a.Name))
	}
}
