// Package initcmd is countersign init, which writes a machine's first configuration. It also holds the default files
// that the packages install, because init must recognize them.
package initcmd

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/operate"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// The roles of a machine.
const (
	roleFirst = "first"
	roleJoin  = "join"
	roleAgent = "agent"
)

// answers come from flags, or from a terminal.
type answers struct {
	role, trustDomain, advertise, name, dir, dataDir, tokenFile string
	token                                                       []byte // as it was saved or typed
}

// Command returns the init command.
func Command() *cobra.Command {
	var a answers
	roles := []string{roleFirst, roleJoin, roleAgent}
	cmd := &cobra.Command{
		Use: "init [first|join|agent]", Short: "Write the first configuration of a member or an agent",
		Args: cobra.MaximumNArgs(1), ValidArgs: roles,
		Long: `Write the configuration of this machine: server.yaml for the first member of a new cluster or for a member that
joins one, agent.yaml for an agent. On a terminal the command asks for what the flags leave open. It stores a join
token beside the configuration, where only the service can read it, and prints how to start the service.

It overwrites nothing but the unedited file that the package installed.`,
		Example: `  countersign init
  countersign init first --trust-domain example.org --advertise ca-1.example.org
  countersign init join --trust-domain example.org --advertise ca-2.example.org --token-file join
  countersign token create --agent | countersign init agent --token-file -`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				a.role = args[0]
			}
			var q *questions
			if operate.IsTerminal(cmd.InOrStdin()) {
				q = &questions{in: bufio.NewScanner(cmd.InOrStdin()), out: cmd.ErrOrStderr()}
			}
			if err := a.complete(cmd.Context(), q, cmd.InOrStdin()); err != nil {
				return err
			}
			return a.write(cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	f.StringVar(&a.trustDomain, "trust-domain", "",
		"a member's trust domain, such as example.org; it cannot be changed later")
	f.StringVar(&a.advertise, "advertise", "",
		"HOST or HOST:PORT by which other machines reach this member (default the host name, port 8443)")
	f.StringVar(&a.name, "name", "", "a member's name, unique in its cluster (default the host name)")
	f.StringVar(&a.tokenFile, "token-file", "", "file with the join token, - for standard input")
	f.StringVar(&a.dataDir, "data-dir", "", "a member's data folder (default "+config.DefaultDataDir+")")
	f.StringVar(&a.dir, "dir", filepath.Dir(config.DefaultServerFile), "folder for the configuration and the token")
	return cmd
}

// complete asks for what is missing. Without a terminal q is nil, and a missing answer is an error.
func (a *answers) complete(ctx context.Context, q *questions, stdin io.Reader) (err error) {
	err = q.ask(ctx, &a.role, "Is this machine the first member, a member that joins, or an agent (first, join, agent)",
		"", "name the role: countersign init first, join or agent")
	if err != nil {
		return err
	}
	a.role = strings.ToLower(a.role)
	if !slices.Contains([]string{roleFirst, roleJoin, roleAgent}, a.role) {
		return fmt.Errorf("%w: the role is first, join or agent", identity.ErrInvalid)
	}
	switch {
	case a.role == roleFirst && a.tokenFile != "":
		return fmt.Errorf("%w: the first member needs no token: to join a cluster, use countersign init join",
			identity.ErrInvalid)
	case a.role == roleAgent && a.trustDomain+a.advertise+a.name+a.dataDir != "":
		return fmt.Errorf("%w: an agent needs only --token-file: the token names its cluster", identity.ErrInvalid)
	}
	if a.dir, err = filepath.Abs(a.dir); err != nil {
		return fmt.Errorf("finding --dir: %w", err)
	}
	// Nobody should answer questions in vain.
	if err := a.checkUnused(); err != nil {
		return err
	}
	if a.role != roleAgent {
		if err := a.completeMember(ctx, q); err != nil {
			return err
		}
	}
	switch {
	case a.role == roleFirst:
		return nil
	case a.tokenFile != "" && (a.tokenFile != "-" || q == nil):
		a.token, err = readToken(a.tokenFile, stdin)
		return err
	}
	var pasted string
	source := "countersign token create --" + a.purpose()
	err = q.ask(ctx, &pasted, "Paste the token that \""+source+"\" prints on a member", "",
		"--token-file is needed: "+source+" prints a token on a member")
	a.token = []byte(pasted)
	return err
}

func (a *answers) completeMember(ctx context.Context, q *questions) error {
	err := q.ask(ctx, &a.trustDomain, "Trust domain, the first part of every identity, such as example.org", "",
		"--trust-domain is needed, such as example.org: the first part of every identity")
	if err != nil {
		return err
	}
	host, _ := os.Hostname() // without one, the check of the configuration names the setting
	host = strings.ToLower(host)
	if a.name == "" {
		a.name = host
	}
	err = q.ask(ctx, &a.advertise, "Address by which other machines reach this member", host, "--advertise is needed")
	if _, _, noPort := net.SplitHostPort(a.advertise); noPort != nil {
		a.advertise = net.JoinHostPort(strings.Trim(a.advertise, "[]"), config.DefaultPort)
	}
	return err
}

// purpose is that of the role's join token.
func (a *answers) purpose() string {
	if a.role == roleAgent {
		return identity.JoinAgent
	}
	return identity.JoinServer
}

// questions are asked on a terminal.
type questions struct {
	in  *bufio.Scanner
	out io.Writer
}

// ask fills an empty answer: from the terminal, else by usual. If it stays empty, needed is the error.
func (q *questions) ask(ctx context.Context, answer *string, question, usual, needed string) error {
	if *answer == "" && q != nil {
		if usual != "" {
			question += " [" + usual + "]"
		}
		fmt.Fprint(q.out, question+": ")
		// An interrupt ends ctx, but no read of a terminal.
		read := make(chan bool, 1)
		go func() { read <- q.in.Scan() }()
		ok := false
		select {
		case ok = <-read:
		case <-ctx.Done():
		}
		if !ok {
			fmt.Fprintln(q.out)
			return fmt.Errorf("%w: the question has no answer: nothing was written", identity.ErrInvalid)
		}
		*answer = strings.TrimSpace(q.in.Text())
	}
	if *answer == "" {
		*answer = usual
	}
	if *answer == "" {
		return fmt.Errorf("%w: %s", identity.ErrInvalid, needed)
	}
	return nil
}
