package setup

import (
	"cmp"
	"context"
	_ "embed"
	"fmt"
	"io"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

//go:embed defaults/server.yaml
var defaultServer string

//go:embed defaults/agent.yaml
var defaultAgent string

const (
	// moreSettings begins the part of a default file that init keeps.
	moreSettings = "\n# More settings"
	// newAgentSettings are not in the package's file, because an upgrade replaces that file if it is unchanged.
	newAgentSettings = "\n# Serve Envoy's SDS to clients that do not send the metadata workload.spiffe.io.\n" +
		"sds_without_header: true\n"
	// Neither are these.
	newServerSettings = "\n# Compress and index full audit files, which zstdcat reads (docs/admin/audit.md).\n" +
		"audit:\n  file:\n    compress: true\n"
	// defaultSealSettings is the part of the default file that is not true of a member that init has set up.
	defaultSealSettings = "# The key that protects the data lies beside the data until you name another " +
		"(docs/operate/sealing.md).\n#seal:\n#  key: file:/var/lib/countersign/kek\n\n"
	// memberUser runs the member's unit. Each unit of the package has a user of its own name.
	memberUser = "countersign"
	// maxTokenFile leaves room for UTF-16.
	maxTokenFile = 2*node.MaxTokenString + 64
)

// service is what differs between a member and an agent.
type service struct{ file, tokenFile, installed, unit, command string }

func (a *Answers) service() service {
	if a.Role == RoleAgent {
		return service{
			file: filepath.Join(a.Dir, "agent.yaml"), tokenFile: filepath.Join(a.Dir, "agent.token"),
			installed: defaultAgent, unit: "countersign-agent", command: "countersign-agent run",
		}
	}
	return service{
		file: filepath.Join(a.Dir, "server.yaml"), tokenFile: filepath.Join(a.Dir, "server.token"),
		installed: defaultServer, unit: "countersign", command: "countersign server run",
	}
}

// render returns the configuration, which has passed the checks of a start.
func (a *Answers) render() (string, error) {
	s := a.service()
	head, _, _ := strings.Cut(s.installed, "#\n")
	_, tail, _ := strings.Cut(s.installed, moreSettings)
	tail = moreSettings + tail
	if a.Role == RoleAgent {
		text := strings.Replace(s.installed, "join_token_file: /etc/countersign/agent.token\n",
			setting("join_token_file", s.tokenFile)+newAgentSettings, 1)
		_, err := config.ParseAgent("from your answers", []byte(text))
		return text, err
	}
	_, port, _ := net.SplitHostPort(a.Advertise)
	text := head + "version: 1\n\n# Neither of these can change once the member has data.\n" +
		a.unlessShared("trust_domain", setting("trust_domain", a.TrustDomain)) + setting("name", a.Name) +
		"\n# Members and agents connect to this port, and the firewall must let them.\n" +
		setting("advertise", a.Advertise) + a.unlessShared("listen", setting("listen", ":"+port))
	if a.SharedFile != "" {
		text += "\n# The settings that all members share. No setting may be in both files.\n" +
			setting("shared_file", a.SharedFile)
	}
	if a.Role == RoleJoin {
		text += "\n# The member reads the token only at its first start.\n" + setting("join_token_file", s.tokenFile)
	}
	if len(a.Peers) > 0 && !slices.Contains(a.sharedKeys, "cluster.peers") {
		text += "\n# This member creates no CA while one of these members answers, even on a rebuilt machine.\n" +
			"cluster:\n  peers:\n"
		for _, peer := range a.Peers {
			text += fmt.Sprintf("    - %q\n", peer)
		}
	}
	text += a.unlessShared("audit.file.compress", newServerSettings)
	text += a.renderKeys()
	tail = strings.Replace(tail, defaultSealSettings, "", 1)
	// The package's file keeps the former path, because a change to it would make dpkg stop and ask.
	tail = strings.Replace(tail, "#admin_socket: "+config.FormerAdminSocket,
		"#admin_socket: "+config.DefaultAdminSocket, 1)
	if a.DataDir != "" {
		tail = strings.Replace(tail, "#data_dir: "+config.DefaultDataDir+"\n",
			a.unlessShared("data_dir", setting("data_dir", a.DataDir)), 1)
	}

	c, err := config.ParseServer("from your answers", []byte(text+tail))
	if err != nil {
		return "", err
	}
	if conflicts := a.conflictsWith(c); a.SharedFile != "" && conflicts != "" {
		return "", fmt.Errorf("%w: the command contradicts %s: %s. Correct the command or the file",
			identity.ErrPrecondition, a.SharedFile, conflicts)
	}
	return text + tail, nil
}

// setting is a line of YAML, with quotes where the value needs them.
func setting(key, value string) string {
	line, _ := yaml.Marshal(map[string]string{key: value}) // strings cannot fail
	return string(line)
}

// write checks everything, and then writes the token and the keys before the configuration that names them. After a
// failure the same command can run again.
func (a *Answers) write(ctx context.Context, out io.Writer) (err error) {
	s := a.service()
	a.result = Result{Role: a.Role, ConfigFile: s.file, TokenFile: a.found.tokenFile, Joined: a.found.joined}

	var text string
	if !a.found.configured {
		if text, err = a.render(); err != nil {
			return err
		}
	}
	if a.hasToken {
		if a.token, err = a.checkedToken(a.token); err != nil {
			return err
		}
	}
	if a.isFirst() {
		if err := a.prepareFirst(ctx, text); err != nil {
			return err
		}
	}

	if err := durable.MakeDirs(a.Dir, 0o755); err != nil {
		return fmt.Errorf("creating the configuration directory: %w", err)
	}
	if a.hasToken {
		if err := a.storeToken(out); err != nil {
			return err
		}
	}
	newToken := a.result.Changed
	if err := a.storeName(out); err != nil {
		return err
	}
	if err := a.storeKeys(out); err != nil {
		return err
	}
	if a.found.configured {
		a.reportKept(out, newToken)
		return nil
	}

	if err := a.checkUnused(); err != nil { // the questions may have taken long
		return err
	}
	if a.isFirst() {
		if err := a.makeDataDir(); err != nil {
			return fmt.Errorf("creating the data directory (--data-dir): %w", err)
		}
	}
	if err := a.grantFirstStart(); err != nil {
		return err
	}
	if err := durable.WriteFile(s.file, []byte(text), 0o644); err != nil {
		return err
	}
	a.result.Changed = true
	fmt.Fprintln(out, "Wrote", s.file)
	if a.packagedUser() != nil {
		fmt.Fprint(out, unitNeeds(a.DataDir))
	}
	return nil
}

// prepareFirst makes the checks that need a first member's complete settings. text is the new configuration, and is
// empty if the existing one stays.
func (a *Answers) prepareFirst(ctx context.Context, text string) error {
	c, err := config.ParseServer(a.service().file, []byte(text))
	if a.found.configured {
		c, err = config.LoadServer(a.service().file)
	}
	if err == nil && a.Role == RoleRestore {
		err = a.checkBackup(ctx, c)
	}
	if err != nil {
		return err
	}
	return a.wrapBackupKey(ctx, c)
}

func (a *Answers) reportKept(out io.Writer, newToken bool) {
	fmt.Fprintln(out, "Kept", a.service().file)
	switch {
	case !a.found.joined:
	case a.renamed(): // on a clone, an eviction would hit the original too
	case a.ReplaceToken && !newToken:
		fmt.Fprint(out, "\nThe machine already had this token, and a token works only once. Before you evict the "+
			"agent, check on a member\nthat the token is unused:\n\n  countersign token list\n")
	case a.ReplaceToken:
		fmt.Fprint(out, "\nA running agent now joins again if the token was created with --replace, or if the agent "+
			"was evicted or banned.\nAny other keeps its ID and labels: docs/operate/agents.md#join-an-agent-again\n")
	case a.TokenFile != "" && a.Role == RoleAgent: // "token create" has just advised an eviction
		fmt.Fprintln(out, "This machine has already joined, so the token was not used. Do not evict its agent.\n"+
			"To relabel or rejoin the machine, use --replace-token instead of --ensure")
	case a.TokenFile != "":
		fmt.Fprintln(out, "This machine has already joined, so the token was not used")
	}
}

// unitNeeds says what the packaged unit lacks for a data folder. It is empty for the unit's own folder.
func unitNeeds(dataDir string) string {
	dir, err := filepath.Abs(cmp.Or(dataDir, config.DefaultDataDir))
	if err != nil || strings.HasPrefix(dir+"/", config.DefaultDataDir+"/") {
		return ""
	}
	if hiddenFromUnit(dir) {
		return fmt.Sprintf("\nThe service cannot see %q. Set data_dir to another directory, such as %s.\n",
			dir, config.DefaultDataDir)
	}
	return fmt.Sprintf("\nThe service cannot write to %[1]q yet. That directory needs the owner %[2]s and the "+
		"mode 0700.\nThen run \"systemctl edit countersign\", and add:\n\n  [Service]\n  ReadWritePaths=%[3]q\n",
		dir, memberUser, strings.ReplaceAll(dir, "%", "%%"))
}

// hiddenFromUnit reports whether the sandbox of the packaged unit hides a path.
func hiddenFromUnit(path string) bool {
	below := func(top string) bool { return strings.HasPrefix(path+"/", top+"/") }
	return slices.ContainsFunc([]string{"/home", "/root", "/run/user", "/tmp", "/var/tmp"}, below)
}

// packagedUser returns the user of the package's unit if that will read these files, and otherwise nil.
func (a *Answers) packagedUser() *user.User {
	if os.Geteuid() != 0 || a.Dir != filepath.Dir(config.DefaultServerFile) {
		return nil
	}
	u, _ := user.Lookup(a.service().unit) // nil if no package is installed
	return u
}
