// Package setup writes a machine's first configuration, for countersign init. It also holds the default files that the
// packages install, because init must recognize them.
package setup

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/cmd/internal/cli"
	systemd "countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/typed"
)

// The roles of a machine.
const (
	RoleFirst   = "first"
	RoleJoin    = "join"
	RoleAgent   = "agent"
	RoleRestore = "restore"
)

// Roles lists the roles.
func Roles() []string { return []string{RoleFirst, RoleJoin, RoleAgent, RoleRestore} }

// Answers come from flags, or from a terminal.
type Answers struct {
	Role, TrustDomain, Advertise, Name, Dir, DataDir, TokenFile, SharedFile string

	Peers                       []string
	Ensure, ReplaceToken, Start bool
	Wait                        time.Duration // for Start

	Production, NoBackups bool // Run sets Production for a new member that gets backups by default
	BackupKeyFile         string
	Backup                string // for RoleRestore: a directory of backups, or one of them
	JSON                  bool   // the caller prints the Result

	token    []byte // as it was saved or typed
	hasToken bool   // there is one to store, although it may be empty or invalid
	found    machine
	unit     *systemd.Service // nil without Start
	timers   []systemd.Timer  // that Start enables
	result   Result

	sharedKeys []string // the settings that SharedFile has
	production production
}

// Result is what init prints as JSON.
type Result struct {
	Role       string `json:"role"`
	ConfigFile string `json:"config_file"`
	TokenFile  string `json:"token_file"`
	Changed    bool   `json:"changed"` // init wrote a file, or enabled or started the service
	Joined     bool   `json:"joined"`  // the machine has been in a cluster, so Ensure needs no token

	Next     []string        `json:"next,omitempty"`     // what is left for a person to do
	Restored json.RawMessage `json:"restored,omitempty"` // what "backup restore" has reported
}

// Run sets the machine up, and tells out what it does. If stdin is a terminal, it asks on stderr for missing answers.
// If only the start fails, it returns the result together with the error.
func (a *Answers) Run(ctx context.Context, stdin io.Reader, out, stderr io.Writer) (*Result, error) {
	var q *questions
	if cli.IsTerminal(stdin) {
		q = &questions{in: bufio.NewScanner(stdin), out: stderr}
	}
	defer a.production.clearKeys()
	err := a.complete(ctx, q, stdin)
	if err == nil {
		err = a.write(ctx, out)
	}
	if err == nil && a.Role == RoleRestore {
		err = a.restore(ctx, out, stderr)
	}
	if errors.Is(err, fs.ErrPermission) {
		err = fmt.Errorf("%w. Run init as root. To try Countersign without root, run: `countersign dev`", err)
	}
	if err != nil {
		return nil, err
	}

	a.warnOfOldIdentity(stderr)
	if a.Start {
		err = a.start(ctx, out, stderr)
	} else if !a.found.joined && a.Role != RoleRestore { // the restore's own steps say when to start
		a.adviseStart(out)
	}
	if err == nil {
		a.adviseNext(out)
	}
	return &a.result, err
}

// complete asks for what is missing. Without a terminal q is nil, and a missing answer is an error.
func (a *Answers) complete(ctx context.Context, q *questions, stdin io.Reader) (err error) {
	err = q.ask(ctx, &a.Role, "Is this machine the first member, a member that joins, or an agent (first, join, agent)",
		"", "the machine's role is required. Add first, join or agent after \"countersign init\"")
	if err != nil {
		return err
	}
	a.Role = strings.ToLower(a.Role)

	// Nobody should answer questions in vain.
	if err = a.checkFlags(); err == nil {
		err = a.readShared() // which may name the data directory
	}
	if a.Role == RoleRestore {
		err = cmp.Or(a.withdrawGrants(), err)
	}
	if err != nil {
		return err
	}
	if err := a.inspect(ctx); err != nil {
		return err
	}
	if err := a.checkName(); err != nil {
		return err
	}

	if err := a.completeToken(ctx, q, stdin); err != nil {
		return err
	}
	if a.Role != RoleAgent && !a.found.configured {
		if err := a.completeMember(ctx, q); err != nil {
			return err
		}
	}
	if a.Role != RoleAgent {
		if err := a.planKeys(stdin); err != nil {
			return err
		}
	}
	if a.Start {
		return a.findUnit(ctx)
	}
	return nil
}

// checkFlags rejects flags that do not go together, and gives the others the form that the configuration has.
func (a *Answers) checkFlags() (err error) {
	switch {
	case !slices.Contains(Roles(), a.Role):
		return fmt.Errorf("%w: the machine's role must be first, join or agent. To restore a backup, use "+
			"\"countersign init restore DIR\"", identity.ErrInvalid)
	case a.Role == RoleRestore && a.Backup == "":
		return fmt.Errorf("%w: the backups are required. Add their directory after \"countersign init restore\"",
			identity.ErrInvalid)
	case a.Role != RoleRestore && a.Backup != "":
		return fmt.Errorf("%w: only \"init restore\" takes a second argument", identity.ErrInvalid)
	case a.isFirst() && a.TokenFile != "":
		return fmt.Errorf("%w: the first member needs no token. To join an existing cluster, use \"countersign init "+
			"join\"",
			identity.ErrInvalid)
	case a.Role == RoleAgent && a.TrustDomain+a.Advertise+a.SharedFile+a.DataDir != "":
		return fmt.Errorf("%w: an agent needs only --token-file, because the token identifies its cluster. Remove "+
			"--trust-domain, --advertise, --shared-file and --data-dir", identity.ErrInvalid)
	case !a.isFirst() && len(a.Peers) > 0:
		return fmt.Errorf("%w: only the first member takes --peers. Other machines find the members by their token",
			identity.ErrInvalid)
	case a.ReplaceToken && a.Role != RoleAgent:
		return fmt.Errorf("%w: only an agent takes --replace-token. To give a new token to a member that has no "+
			"data, use --ensure", identity.ErrInvalid)
	case a.ReplaceToken && a.Ensure:
		return fmt.Errorf("%w: --ensure leaves an agent that has joined alone, but --replace-token gives it a new "+
			"token. Use only one of them", identity.ErrInvalid)
	case (a.Production || a.NoBackups || a.BackupKeyFile != "") && a.Role == RoleAgent:
		return fmt.Errorf("%w: only a member takes --production, --no-backups and --backup-key-file, because an "+
			"agent has no seal key and no backups", identity.ErrInvalid)
	case a.Production && a.NoBackups:
		return fmt.Errorf("%w: --production schedules backups, but --no-backups does not. Use only one of them",
			identity.ErrInvalid)
	case durable.IsStdin(a.TokenFile) && durable.IsStdin(a.BackupKeyFile):
		return fmt.Errorf("%w: standard input cannot hold both the token and the backup key. Omit "+
			"--backup-key-file, because a member that joins gets that key from the cluster", identity.ErrInvalid)
	case a.Start && a.Wait <= 0:
		return fmt.Errorf("%w: --wait must be above 0, such as 1m", identity.ErrInvalid)
	}

	for i, peer := range a.Peers {
		// A value such as "a b" or "root@a" would be a peer that never answers, and so would not prevent a second CA.
		peer = strings.TrimSpace(peer)
		if !peerCharacters.MatchString(peer) {
			return fmt.Errorf("%w: %.200q in --peers is not HOST or HOST:PORT. Separate the members with commas, "+
				"as in --peers ca-2,ca-3", identity.ErrInvalid, peer)
		}
		a.Peers[i] = withPort(peer)
	}
	if a.Dir, err = filepath.Abs(a.Dir); err != nil {
		return fmt.Errorf("finding --dir: %w", err)
	}
	if a.DataDir != "" {
		if a.DataDir, err = filepath.Abs(a.DataDir); err != nil {
			return fmt.Errorf("finding --data-dir: %w", err)
		}
	}
	return nil
}

// completeToken reads the token, if the machine is to get one.
func (a *Answers) completeToken(ctx context.Context, q *questions, stdin io.Reader) (err error) {
	stored, _ := exists(a.found.tokenFile) // a token that init cannot see does not count
	switch {
	case a.found.tokenFile == "":
		return nil
	case a.Ensure && a.found.joined: // the token is not stored, but its pin may cause a warning
		if a.TokenFile == "-" && q == nil {
			a.token, _ = readToken("-", stdin) // the command that writes to the pipe would fail if nobody read it
		} else if info, err := os.Stat(a.TokenFile); err == nil && info.Mode().IsRegular() {
			a.token, _ = readToken(a.TokenFile, stdin)
		}
		return nil
	case a.Ensure && stored && a.TokenFile == "":
		return nil
	case a.TokenFile != "" && (a.TokenFile != "-" || q == nil):
		a.token, err = readToken(a.TokenFile, stdin)
		a.hasToken = true
		return err
	}

	var pasted string
	source := "countersign token create --" + a.purpose()
	err = q.ask(ctx, &pasted, "Paste the token that \""+source+"\" prints on a member", "",
		"--token-file is required. To create a token, run this on a member: `"+source+"`")
	a.token, a.hasToken = []byte(pasted), true
	return err
}

// completeMember is for a member that gets new settings. One that joins needs its token first.
func (a *Answers) completeMember(ctx context.Context, q *questions) error {
	token, err := a.memberToken()
	if err != nil {
		return err
	}
	a.TrustDomain = cmp.Or(a.TrustDomain, token.TrustDomain)
	if given := typed.TrustDomain(a.TrustDomain); token.TrustDomain != "" && given != token.TrustDomain {
		return fmt.Errorf("%w: the join token is for the trust domain %s, not %.255q. Use a token of the right "+
			"cluster, or correct --trust-domain or the shared file", identity.ErrInvalid, token.TrustDomain, given)
	}

	err = q.ask(ctx, &a.TrustDomain, "Trust domain, the first part of every identity, such as example.org", "",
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
	if err != nil {
		return err
	}
	a.Advertise = withPort(a.Advertise)
	return a.chooseBackups(ctx, q, token.BackupKey != "")
}

// isFirst reports whether the member begins a cluster, with a new CA or from a backup.
func (a *Answers) isFirst() bool { return a.Role == RoleFirst || a.Role == RoleRestore }

// peerCharacters allows names and IP addresses, with or without a port. The configuration's check parses them.
var peerCharacters = regexp.MustCompile(`^[\w:[][-\w.:%\]]*$`)

// withPort adds the members' default port to an address that has none.
func withPort(address string) string {
	if _, _, err := net.SplitHostPort(address); err == nil || address == "" {
		return address
	}
	return net.JoinHostPort(strings.Trim(address, "[]"), config.DefaultPort)
}

func (a *Answers) dataDir() string { return cmp.Or(a.DataDir, config.DefaultDataDir) }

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
