// Package setup writes a machine's first configuration, for countersign init. It also holds the default files that the
// packages install, because init must recognize them.
package setup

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

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// The roles of a machine.
const (
	RoleFirst = "first"
	RoleJoin  = "join"
	RoleAgent = "agent"
)

// Answers come from flags, or from a terminal.
type Answers struct {
	Role, TrustDomain, Advertise, Name, Dir, DataDir, TokenFile string

	token []byte // as it was saved or typed
}

// Run writes the configuration, and tells out what it wrote. If prompts is not nil, it asks there for missing answers.
func (a *Answers) Run(ctx context.Context, stdin io.Reader, out, prompts io.Writer) error {
	var q *questions
	if prompts != nil {
		q = &questions{in: bufio.NewScanner(stdin), out: prompts}
	}
	if err := a.complete(ctx, q, stdin); err != nil {
		return err
	}
	return a.write(out)
}

// complete asks for what is missing. Without a terminal q is nil, and a missing answer is an error.
func (a *Answers) complete(ctx context.Context, q *questions, stdin io.Reader) (err error) {
	err = q.ask(ctx, &a.Role, "Is this machine the first member, a member that joins, or an agent (first, join, agent)",
		"", "the machine's role is required. Add first, join or agent after \"countersign init\"")
	if err != nil {
		return err
	}
	a.Role = strings.ToLower(a.Role)
	if !slices.Contains([]string{RoleFirst, RoleJoin, RoleAgent}, a.Role) {
		return fmt.Errorf("%w: the machine's role must be first, join or agent", identity.ErrInvalid)
	}
	switch {
	case a.Role == RoleFirst && a.TokenFile != "":
		return fmt.Errorf("%w: the first member needs no token. To join an existing cluster, use \"countersign init "+
			"join\"",
			identity.ErrInvalid)
	case a.Role == RoleAgent && a.TrustDomain+a.Advertise+a.Name+a.DataDir != "":
		return fmt.Errorf("%w: an agent needs only --token-file, because the token identifies its cluster. Remove "+
			"--trust-domain, --advertise, --name and --data-dir", identity.ErrInvalid)
	}
	if a.Dir, err = filepath.Abs(a.Dir); err != nil {
		return fmt.Errorf("finding --dir: %w", err)
	}
	// Nobody should answer questions in vain.
	if err := a.checkUnused(); err != nil {
		return err
	}
	if a.Role != RoleAgent {
		if err := a.completeMember(ctx, q); err != nil {
			return err
		}
	}
	switch {
	case a.Role == RoleFirst:
		return nil
	case a.TokenFile != "" && (a.TokenFile != "-" || q == nil):
		a.token, err = readToken(a.TokenFile, stdin)
		return err
	}
	var pasted string
	source := "countersign token create --" + a.purpose()
	err = q.ask(ctx, &pasted, "Paste the token that \""+source+"\" prints on a member", "",
		"--token-file is required. To create a token, run this on a member: `"+source+"`")
	a.token = []byte(pasted)
	return err
}

func (a *Answers) completeMember(ctx context.Context, q *questions) error {
	err := q.ask(ctx, &a.TrustDomain, "Trust domain, the first part of every identity, such as example.org", "",
		"--trust-domain is required. It is the first part of every SPIFFE ID, such as example.org")
	if err != nil {
		return err
	}
	host, _ := os.Hostname() // without one, the check of the configuration names the setting
	host = strings.ToLower(host)
	if a.Name == "" {
		a.Name = host
	}
	err = q.ask(ctx, &a.Advertise, "Address by which other machines reach this member", host,
		"--advertise is required")
	if _, _, noPort := net.SplitHostPort(a.Advertise); noPort != nil {
		a.Advertise = net.JoinHostPort(strings.Trim(a.Advertise, "[]"), config.DefaultPort)
	}
	return err
}

// purpose is that of the role's join token.
func (a *Answers) purpose() string {
	if a.Role == RoleAgent {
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
			return fmt.Errorf("%w: init got no answer to its prompt, so nothing was written", identity.ErrInvalid)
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
