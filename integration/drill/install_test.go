//go:build integration

package drill

import (
	"crypto/rand"
	"fmt"
	"regexp"
	"strings"
)

const (
	serverYAML = "/etc/countersign/server.yaml"
	agentYAML  = "/etc/countersign/agent.yaml"
	dataDir    = "/var/lib/countersign"
	dropIns    = "/etc/systemd/system/countersign.service.d"
)

// install sets up three members as docs/install/linux.md and docs/install/production.md say, and then the applications.
func (d *drill) install() {
	if d.plan.has("acme") {
		d.boot("www.shop") // before the members, which would cache that its name is unknown
	}
	first := d.bootWithPackage("ca-1")
	first.query("/packages/web-certificate")
	d.safe["/etc/countersign/web.pem"] = first.read("/tmp/web.pem")
	d.safe["/etc/countersign/web.key"] = first.read("/tmp/web.key")
	d.safe["/etc/countersign/backup.key"] = (rand.Text() + rand.Text())[:32]
	if d.plan.has("company") {
		d.makeCompanyRoot(first)
	}
	first.run(d.initCommand("init first"))
	d.configureMember(first)
	d.startMember(first)
	d.addMember("ca-2", first)
	d.addMember("ca-3", first)

	d.installCore()
	for _, p := range parts() {
		if d.plan.has(p.name) {
			p.install(d)
		}
	}
	d.checkRecovery()
	for _, f := range d.flows {
		f.failures = nil // its server may have started after it
	}
	d.checkIsQuiet()
}

// initCommand returns one of the manual's init commands, for a machine whose settings the drill edits before the start.
// Those settings have the drill's own schedule and backup key.
func (d *drill) initCommand(words string, values ...string) string {
	command := d.manual.command("install/linux: "+words, values...)
	if words == "init join" && !strings.Contains(command, "--trust-domain") {
		command += " --no-backups --trust-domain example.org" // the cluster may be below feature level 11
	}
	return strings.NewReplacer(" --start", "", "--backup-key-file backup.key", "--no-backups").Replace(command)
}

func (d *drill) bootWithPackage(name string) *machine {
	m := d.boot(name)
	m.installPackage(d.manual)
	return m
}

func (m *machine) installPackage(r *release) {
	m.run("cd /packages/" + r.folder() + "; " + r.command("install/linux: dpkg -i countersign"))
	m.release = r
}

// furnish gives a member's machine the folders and files that the settings name. The keys have a volume of their own.
func (d *drill) furnish(m *machine) {
	m.query(`install -d -o countersign -m 700 /srv/backups /srv/keys
		mount -t tmpfs -o mode=700,uid=$(id -u countersign) keys /srv/keys
		install -d ` + dropIns)
	m.write(dropIns+"/paths.conf",
		"[Service]\n"+d.manual.command("reference/linux-services: ReadWritePaths=")+" /srv/keys\n")
	for file, text := range d.safe {
		m.writePrivate(file, text, "countersign")
	}
}

func (d *drill) configureMember(m *machine) {
	d.furnish(m)
	settings := fmt.Sprintf(`x509_ttl: %s
jwt_ttl: 1m
seal.key: file:/srv/keys/kek
vault_api: {listen: ":8200", cert_file: /etc/countersign/web.pem, key_file: /etc/countersign/web.key, token_ttl: 1m}
backup: {dir: /srv/backups, every: 1m, keep: 3, key: "file:/etc/countersign/backup.key"}
`, svidTTL)
	for _, p := range parts() {
		if d.plan.has(p.name) {
			settings += p.settings
		}
	}
	// The drill's own seal key replaces the one from init.
	fromInit := regexp.MustCompile(`(?m)^seal:\n.*\n`).ReplaceAllString(m.read(serverYAML), "")
	m.write(serverYAML, fromInit+settings)
	m.follow("install/linux: config check")
}

func (d *drill) startMember(m *machine) {
	m.follow("install/linux: systemctl enable --now countersign")
	d.checkIssues(m)
}

func (d *drill) addMember(name string, existing *machine) {
	existing.follow("install/linux: token create --server")
	d.joinMember(name, existing)
}

// joinMember uses the token that the existing member has written.
func (d *drill) joinMember(name string, existing *machine) {
	m := d.bootWithPackage(name)
	m.writePrivate("/tmp/join", existing.read("/tmp/join"), "root")
	m.run(d.initCommand("init join", "ca-2", name))
	d.configureMember(m)
	d.startMember(m)
	d.awaitHealthy()
}

// awaitHealthy waits for what docs/operate/cluster.md shows of a healthy cluster.
func (d *drill) awaitHealthy() {
	members := d.members()
	healthy := regexp.MustCompile(fmt.Sprintf(`Healthy: +yes\s+Member failures tolerated: +%d`, (len(members)-1)/2))
	for _, m := range members {
		d.await("the cluster is healthy", func() error {
			out, err := m.try(d.manual.command("operate/cluster: countersign cluster status"))
			if err == nil && !healthy.MatchString(out) {
				return fmt.Errorf("%s says:\n%s", m.name, out)
			}
			return err
		})
	}
}

// agentToken returns a join token with the machine's name as its label, which the entries select.
func agentToken(member, m *machine) string {
	member.follow("identities/machines: --write join-web-3", "join-web-3", "token", "web-3", m.name,
		"role=web", "role="+m.name)
	return member.query("cat token; rm token")
}

func (d *drill) addAgent(member, m *machine) *machine {
	m.writePrivate("/tmp/join", agentToken(member, m), "root")
	_, initAgent, _ := strings.Cut(d.initCommand("init agent --token-file"), "|")
	m.run("cat join |" + initAgent)
	m.follow("install/linux: systemctl enable --now countersign-agent")
	if strings.HasPrefix(member.name, "ca-") {
		d.agents = append(d.agents, m)
	}
	return m
}

// agentID returns the ID of the main cluster's agent on a machine.
func (d *drill) agentID(m *machine) string {
	var list struct {
		Agents []struct {
			ID     string
			Name   string
			Banned bool
		}
	}
	d.must(d.members()[0].decode("countersign agent list", &list))
	for _, a := range list.Agents {
		if a.Name == m.name && !a.Banned {
			return a.ID
		}
	}
	d.must(fmt.Errorf("%s is not among the agents %+v", m.name, list.Agents))
	return ""
}

// register gives an ID to a user of a machine.
func register(member, m *machine, user, id string) {
	member.follow("identities/machines: countersign entry create -s agent:label:role:web -s unix:user:www-data --id "+
		webID, "role:web", "role:"+m.name, "www-data", user, webID, id)
}

// entries returns the names of the entries for a SPIFFE ID.
func (d *drill) entries(member *machine, id string) (names []string) {
	var list struct{ Entries []struct{ ID string } }
	d.must(member.decode("countersign entry list --id "+id, &list))
	for _, e := range list.Entries {
		names = append(names, e.ID)
	}
	return names
}

func allow(member *machine, from, to string) {
	member.follow("access/intentions: --allow --note", "--from spiffe://example.org", "--from "+from,
		"spiffe://example.org/db", to, "--note 'while we look'", "--port 8000")
}

func (d *drill) putSecret(name string) {
	m, value := d.member(), rand.Text()
	m.writePrivate("/tmp/new-password", value, "root")
	m.follow("fix/stolen-key: secret put", password, name)
	d.secrets[name] = value
}
