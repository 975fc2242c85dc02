package setup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"countersign.io/countersign/agent"
	systemd "countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal/lostkey"
)

// machine is what init finds before it writes anything.
type machine struct {
	configured bool   // the configuration file stays as it is
	joined     bool   // it has been in a cluster, even if it was removed or banned since
	tokenFile  string // empty if the service uses no join token
	keyFile    string // an agent's persistent key
	dataDir    string // a member's

	stateDir string   // an agent's
	name     string   // from an agent's name file, which is read only with --name
	pins     []string // of the roots that an agent has saved
}

// inspect fills a.found. It fails if the flags do not fit the machine.
func (a *Answers) inspect(ctx context.Context) error {
	a.found = machine{dataDir: a.dataDir()}
	if !a.isFirst() {
		a.found.tokenFile = a.service().tokenFile
	}

	switch {
	case a.Role == RoleAgent && (a.Ensure || a.ReplaceToken):
		return a.inspectAgent(ctx)
	case a.Ensure && a.edited():
		return a.inspectMember()
	}
	return a.checkUnused()
}

// edited reports whether there is a configuration file other than the one that the package installed.
func (a *Answers) edited() bool {
	s := a.service()
	info, err := os.Lstat(s.file)
	if err != nil {
		return false
	}
	old, err := input.ReadFile(s.file, 1<<20)
	return err != nil || !info.Mode().IsRegular() || string(old) != s.installed
}

// checkUnused refuses a machine that somebody has set up already.
func (a *Answers) checkUnused() error {
	s := a.service()
	if a.edited() {
		return a.refuseOverwrite(s.file)
	}
	if a.Role == RoleAgent {
		return nil
	}

	// With data a member ignores its join token, and stays in the cluster that it was in.
	if has, _ := hasData(a.dataDir()); has {
		return fmt.Errorf("%w: %s already holds the data of a member. To keep that member, put its server.yaml "+
			"back. %s", identity.ErrExists, a.dataDir(), a.adviseOnData())
	}
	return nil
}

// adviseOnData says what else to do about a member's data that has no settings. After a rebuild of the machine, the
// seal key has usually gone with them.
func (a *Answers) adviseOnData() string {
	key := keyPath(sealkey.UsedIn(a.dataDir()))
	if has, err := exists(key); key != "" && !has && err == nil {
		return fmt.Sprintf("Restore its seal key %s too, without which the data cannot be decrypted. %s",
			identity.Printable(key), lostkey.Advice)
	}
	return fmt.Sprintf("If it was only a trial, stop the member (\"systemctl stop %s\"), move the directory away, "+
		"and run init again", a.service().unit)
}

func (a *Answers) refuseOverwrite(path string) error {
	s := a.service()
	advice := "To keep what is there and do only what is missing, add --ensure"
	switch a.Role {
	case RoleJoin:
		if c, err := config.LoadServer(s.file); err == nil && c.JoinTokenFile != "" {
			s.tokenFile = c.JoinTokenFile
		}
		advice += ". If the member has never joined, that stores the new token in " + s.tokenFile
	case RoleAgent:
		if c, err := config.LoadAgent(s.file); err == nil && c.Attest.JoinTokenFile != "" {
			s.tokenFile = c.Attest.JoinTokenFile
		}
		advice += ". To relabel or rejoin this machine, add --replace-token, which stores the new token in " +
			s.tokenFile
	}
	return fmt.Errorf("%w: init does not overwrite the existing file %s. %s", identity.ErrExists, path, advice)
}

func (a *Answers) inspectMember() error {
	c, err := config.LoadServer(a.service().file)
	if err != nil {
		return err
	}

	a.found = machine{configured: true, tokenFile: c.JoinTokenFile, dataDir: c.DataDir}
	joined, dataErr := hasData(c.DataDir)
	a.found.joined = joined

	a.production.settings = settingsOf(c)
	if a.Production {
		if err := a.checkConverted(c); err != nil {
			return cmp.Or(dataErr, err)
		}
	}
	conflicts := a.conflictsWith(c)
	if conflicts == "" {
		return dataErr
	}

	if a.Role == RoleJoin && c.JoinTokenFile == "" && !joined && dataErr == nil {
		return fmt.Errorf("%w. If this first member has lost its data and should join the others, add the line "+
			"\"%s\" to the file, and repeat the command", a.contradiction(conflicts),
			strings.TrimSpace(setting("join_token_file", a.service().tokenFile)))
	}
	return a.contradiction(conflicts)
}

// conflictsWith describes the flags that contradict a member's settings. It is empty if none does.
func (a *Answers) conflictsWith(c *config.Server) string {
	var conflicts []string
	compare := func(flag, given, setting, has string) {
		if given != "" && given != has {
			conflicts = append(conflicts, fmt.Sprintf("%s is %q, but %s is %q", flag, given, setting, has))
		}
	}
	compare("--trust-domain", typed.TrustDomain(a.TrustDomain), "trust_domain", c.TrustDomain)
	compare("--name", a.Name, "name", c.Name)
	compare("--advertise", withPort(a.Advertise), "advertise", c.Advertise)
	compare("--data-dir", a.DataDir, "data_dir", filepath.Clean(c.DataDir))
	compare("--shared-file", a.SharedFile, "shared_file", c.SharedFile)
	compare("--peers", asSet(a.Peers), "cluster.peers", asSet(c.Cluster.Peers))
	if a.isFirst() && c.JoinTokenFile != "" {
		conflicts = append(conflicts, "the role is "+a.Role+", but join_token_file makes this member join a cluster")
	}
	if a.Role == RoleJoin && c.JoinTokenFile == "" {
		conflicts = append(conflicts, "the role is join, but without join_token_file this is a first member")
	}
	return strings.Join(conflicts, "; ")
}

func asSet(list []string) string {
	return strings.Join(slices.Compact(slices.Sorted(slices.Values(list))), ",")
}

func (a *Answers) contradiction(what string) error {
	return fmt.Errorf("%w: the command contradicts %s: %s. Nothing was changed. Correct the command or the file",
		identity.ErrPrecondition, a.service().file, what)
}

func (a *Answers) inspectAgent(ctx context.Context) error {
	s := a.service()
	c, err := config.ParseAgent(s.file, []byte(s.installed))
	if a.edited() {
		c, err = config.LoadAgent(s.file)
		a.found.configured = true
	}
	if err != nil {
		return err
	}

	if a.found.configured {
		a.found.tokenFile = c.Attest.JoinTokenFile
	}
	if a.found.tokenFile == "" && (a.TokenFile != "" || a.ReplaceToken) {
		return a.contradiction("the agent uses no join token, because attest.join_token_file is not set")
	}
	if c.KeyFile != "none" {
		a.found.keyFile = c.KeyFile
	}
	if c.StateDir != "none" {
		a.found.stateDir = c.StateDir
	}
	if other := c.OtherStateDir(); other != "" {
		if has, _ := exists(filepath.Join(other, "agent.json")); has { // the agent moves it at its next start
			a.found.stateDir = other
		}
	}

	// A new token would readmit a banned machine, so --ensure stops if it cannot tell whether the agent has joined.
	a.found.joined, err = a.agentJoined(ctx)
	if err != nil && !a.ReplaceToken {
		return fmt.Errorf("cannot tell whether this agent has joined: %w", err)
	}
	if installed, _ := exists(s.file); installed && a.found.joined {
		a.found.configured = true // an agent can run on the package's own file
	}
	return nil
}

// agentJoined looks for the agent's own SVID, and for a persistent key that a member has registered. The key's file
// alone proves nothing, because the agent creates it before it presents its token.
func (a *Answers) agentJoined(ctx context.Context) (bool, error) {
	registered, keyErr := a.inspectKey(ctx)
	if a.found.stateDir != "" {
		if has, err := exists(filepath.Join(a.found.stateDir, "agent.json")); has || err != nil {
			return has, err
		}
	}
	return registered, keyErr
}

// inspectKey reports whether a member has registered the persistent key, and notes the roots that are saved with it.
func (a *Answers) inspectKey(ctx context.Context) (joined bool, err error) {
	s, keyFile := a.service(), a.found.keyFile
	if has, err := exists(keyFile); !has {
		return false, err
	}
	err = systemd.Inspect(ctx, s.unit, s.file, keyFile, func(systemd.View) error {
		key, err := durable.ReadPrivateFile(keyFile, 16<<20) // Admitted does not say why it cannot read a file
		defer clear(key)
		if err == nil && !json.Valid(key) {
			return fmt.Errorf("%s is damaged. To join again, delete it", keyFile)
		}
		joined, a.found.pins = agent.Admitted(keyFile), agent.SavedPins(keyFile)
		return err
	})
	return joined, err
}

func hasData(dataDir string) (bool, error) { return exists(filepath.Join(dataDir, "member.json")) }

func exists(path string) (bool, error) {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}
