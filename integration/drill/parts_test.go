//go:build integration

package drill

import (
	"fmt"
	"regexp"
	"strings"
)

const (
	webID      = "spiffe://example.org/web" // every verifier admits it, and the thief steals it
	apiID      = "spiffe://example.org/api"
	depotID    = "spiffe://example.org/depot"
	edgeID     = "spiffe://example.org/edge/shop"
	partnerID  = "spiffe://partner.org/billing"
	password   = "shop/db-password"
	newSecrets = "new/" // webID may read these too
)

// A part is something that a seed may add to the core of the installation.
type part struct {
	name     string
	tools    string // for integration/tools/install
	settings string // for every member of the main cluster
	install  func(*drill)
}

func parts() []part {
	return []part{
		{name: "site", install: (*drill).installSite},
		{name: "partner", install: (*drill).installPartner, settings: publicPort("bundle")},
		{name: "envoy", tools: "envoy", install: (*drill).installEnvoy},
		{name: "database", tools: "servers", install: (*drill).installDatabase},
		{name: "acme", tools: "nginx acmeclients", install: (*drill).installACMEHost,
			settings: `acme_server: {listen: ":9443", url: "https://ca.example.org:9443"}` + "\n"},
		{name: "kube", tools: "kubernetes kubeapi", install: (*drill).installKube},
		{name: "company", install: func(*drill) {}, settings: companyUpstream}, // see makeCompanyRoot
	}
}

func publicPort(host string) string {
	return `public: {listen: "0.0.0.0:8444", url: "https://` + host + `.example.org:8444"}
federation.refresh_hint: 5s
oidc.max_age: 5s
`
}

// installCore starts a go-spiffe pair, a pair of our proxies, and a program that has a secret.
func (d *drill) installCore() {
	ca := d.member()
	web, api := d.addAgent(ca, d.bootWithPackage("web-1")), d.addAgent(ca, d.bootWithPackage("api-1"))
	register(ca, web, "www-data", webID)
	register(ca, api, "www-data", apiID)

	api.serve("go-spiffe", "www-data", "/packages/workload -listen :7000 -peer "+webID)
	d.verifiers = append(d.verifiers, tlsVerifier("go-spiffe", "7000", api))
	d.verifiers = append(d.verifiers, d.vaultVerifier(false), d.vaultVerifier(true))
	d.addFlow("go-spiffe", "www-data", "/packages/workload -interval 500ms -dial api-1:7000 -peer "+apiID, web, api)

	allow(ca, webID, apiID)
	d.addInbound("api", api)
	d.addOutbound("proxies", proxyPort, apiID, web, api)

	d.putSecret(password)
	ca.follow("secrets/secrets: policy set shop/db-password")
	ca.follow("secrets/secrets: policy set shop/db-password", password, newSecrets)
	d.addFlow("secret", "www-data",
		"countersign-agent exec --secret-file "+password+"=FILE -- /packages/app secret", web)
}

// addInbound starts a web server behind our proxy on the first machine. The others are those that it depends on.
func (d *drill) addInbound(name string, machines ...*machine) {
	m := machines[0]
	m.serve("backend", "www-data", "/packages/app backend 8000")
	m.serve("proxy-in", "www-data", d.manual.command("access/intentions: proxy --inbound",
		"8443", proxyPort, "5432", "8000"))
	proxy := tlsVerifier(name, proxyPort, machines...)
	proxy.isProxy = true
	d.verifiers = append(d.verifiers, proxy, agentVerifier(name, machines...))
}

// addOutbound starts calls from the first machine, through our proxy, to a port of the second.
func (d *drill) addOutbound(name, port, id string, machines ...*machine) {
	local := fmt.Sprint("127.0.0.1:", 9000+len(d.flows))
	machines[0].serve("proxy-"+name, "www-data", d.manual.command("access/intentions: =db.shop:8443",
		"127.0.0.1:5432", local, "db.shop:8443", machines[1].name+":"+port, "spiffe://example.org/db", id))
	d.addFlow(name, "www-data", "/packages/app get http://"+local, machines...)
}

func (d *drill) installEnvoy() {
	api := d.machines["api-1"]
	api.write("/etc/envoy.yaml", d.manual.block("consumers/envoy: DownstreamTlsContext", "8443", "7002", "8080", "8000",
		"spiffe://example.org/ns/shop/sa/client", webID))
	api.serve("envoy", "www-data", "/opt/tools/envoy/bin/"+
		d.manual.command("consumers/envoy: envoy -c envoy.yaml", "envoy.yaml", "/etc/envoy.yaml")+" --concurrency 1")
	d.verifiers = append(d.verifiers, tlsVerifier("envoy", "7002", api))
	d.addOutbound("envoy", "7002", apiID, d.machines["web-1"], api)
}

// startCluster starts another cluster, of one member.
func (d *drill) startCluster(m *machine, trustDomain, settings string) {
	initFirst := d.initCommand("init first", "domain example.org", "domain "+trustDomain, "ca-1", m.name)
	alone, _, _ := strings.Cut(initFirst, " --peers")
	m.run(alone)
	m.write(serverYAML, fmt.Sprintf("%sx509_ttl: %s\njwt_ttl: 1m\n%s", m.read(serverYAML), svidTTL, settings))
	m.follow("install/linux: systemctl enable --now countersign")
}

// installSite starts a downstream cluster on site-1, with a workload on site-2 that calls and is called.
func (d *drill) installSite() {
	ca := d.member()
	site := d.addAgent(ca, d.bootWithPackage("site-1"))
	ca.follow("previews/downstream-clusters: site-b --downstream", "AGENT", d.agentID(site))
	d.startCluster(site, "example.org", d.manual.block("previews/downstream-clusters: the agent of step 1"))
	depot := d.addAgent(site, d.bootWithPackage("site-2"))
	register(site, depot, "www-data", depotID)
	allow(site, webID, depotID)
	allow(ca, depotID, apiID)
	d.addInbound("site", depot, site)
	d.addOutbound("to-site", proxyPort, depotID, d.machines["web-1"], depot, site)
	d.addOutbound("from-site", proxyPort, apiID, depot, d.machines["api-1"], site)
}

// installPartner starts another trust domain, with a workload that calls and is called.
func (d *drill) installPartner() {
	ca, partner := d.member(), d.bootWithPackage("partner-1")
	d.startCluster(partner, "partner.org", publicPort(partner.name))
	d.addAgent(partner, partner)
	register(partner, partner, "www-data", partnerID)
	d.federate()
	allow(partner, webID, partnerID)
	allow(ca, partnerID, apiID)
	d.addInbound("partner", partner)
	d.addOutbound("to-partner", proxyPort, partnerID, d.machines["web-1"], partner)
	d.addOutbound("from-partner", proxyPort, apiID, partner, d.machines["api-1"])
}

func (d *drill) federate() {
	ca, partner := d.member(), d.machines["partner-1"]
	d.sendInvite()
	partner.follow("access/federation: < to-partner")
	ca.write("/tmp/to-us", partner.read("/tmp/to-us"))
	ca.follow("access/federation: < to-us")
	d.federateEntry(ca, webID, "partner.org")
	d.federateEntry(ca, apiID, "partner.org")
	d.federateEntry(partner, partnerID, "example.org")
}

func (d *drill) sendInvite() {
	ca := d.member()
	ca.follow("access/federation: federation invite")
	d.machines["partner-1"].write("/tmp/to-partner", ca.read("/tmp/to-partner"))
}

func (d *drill) federateEntry(member *machine, id, trustDomain string) {
	for _, entry := range d.entries(member, id) {
		member.run("countersign entry update " + entry + " --federates-with " + trustDomain)
	}
}

// installDatabase starts PostgreSQL. On api-1, three replicas, migrations, pg_dump and a client of Vault use it.
func (d *drill) installDatabase() {
	ca, api, db := d.member(), d.machines["api-1"], d.boot("db")
	certificate := d.safe["/etc/countersign/web.pem"]
	db.write("/etc/web.pem", certificate)
	db.writePrivate("/etc/web.key", d.safe["/etc/countersign/web.key"], "shop")
	db.serve("database", "shop", "/packages/postgresql")
	help, _, _ := strings.Cut(ca.follow("databases/mysql: database add --help"), "In MariaDB")
	prepareDatabase(db, "shop", help)

	ca.write("/tmp/db-ca.pem", certificate)
	ca.writePrivate("/tmp/password", "first", "root")
	add := d.manual.command("databases/database-logins: database add shop")
	if d.manual == d.target { // otherwise the last release would replace the logins, and its faults would count
		add += " --ttl 3m"
	}
	ca.run(add)
	ca.follow("databases/database-logins: database rotate")
	register(ca, api, "shop", "spiffe://example.org/ns/shop/sa/app")
	ca.follow("databases/database-logins: policy set database/shop")

	withLogin := func(program string) string {
		return d.manual.command("databases/database-logins: #url=DATABASE_URL", "-- ./app",
			d.manual.command("databases/database-logins: shop#ca=PGSSLROOTCERT")+" -- /packages/app "+program)
	}
	api.run("runuser -u shop -- " + withLogin("migrate"))
	for _, port := range []string{"8101", "8102", "8103"} {
		api.serve("replica-"+port, "shop", withLogin("replica "+port))
	}
	d.addFlow("orders", "shop", "/packages/app order 8101 8102 8103", api, db)
	d.addFlow("migration", "shop", "/packages/app job "+withLogin("migrate"), api, db)
	d.addFlow("pg_dump", "shop", "/packages/app job "+withLogin("dump"), api, db)
	api.write("/etc/web.pem", certificate)
	d.addFlow("vault", "shop", "/packages/app vault https://ca.example.org:8200 /etc/web.pem", api, db)
	if d.manual.says(serverIDFlag) {
		d.installDatabaseWithSVID(ca, help)
	}
}

const serverIDFlag = "databases/database-logins: --server-id spiffe"

// installDatabaseWithSVID starts a second PostgreSQL, on api-1, whose certificate is an SVID. One program uses it.
func (d *drill) installDatabaseWithSVID(ca *machine, help string) {
	api := d.machines["api-1"]
	api.query("useradd --system stock; install -d -o stock /run/db /var/lib/db")
	ca.run("countersign entry create -s agent:label:role:api-1 -s unix:user:stock --dns api-1.example.org --id " +
		"spiffe://example.org/db")
	api.write("/etc/db-files.yaml", d.manual.block("consumers/servers: pid_file: /var/lib/db/pid}",
		"owner: postgres", "owner: stock"))
	api.serve("database-files", "stock", "countersign-agent files -c /etc/db-files.yaml")
	d.await("the database has its SVID", api.succeeds("test -s /run/db/joined.pem"))
	api.serve("database", "stock", "/packages/postgresql -c external_pid_file=/var/lib/db/pid "+
		"-c ssl_cert_file=/run/db/joined.pem -c ssl_key_file=/run/db/joined.pem")
	prepareDatabase(api, "stock", help)

	ca.run("countersign bundle show --format pem > db-roots.pem")
	ca.run(d.manual.command("databases/database-logins: database add shop", "add shop", "add stock",
		"db.example.org", "api-1.example.org", "db-ca.pem", "db-roots.pem") +
		" --ttl 3m " + d.manual.command(serverIDFlag))
	ca.follow("databases/database-logins: policy set database/shop", "database/shop", "database/stock")
	d.addFlow("stock", "shop", "countersign-agent exec --secret database/stock#url=DATABASE_URL --secret-file "+
		"database/stock#ca=PGSSLROOTCERT --on-change exit -- /packages/app query", api)
}

// prepareDatabase runs the statements in the help of database add, as the superuser.
func prepareDatabase(m *machine, superuser, help string) {
	m.d.await("PostgreSQL has started", m.succeeds("pg_isready -h /tmp"))
	m.write("/tmp/roles.sql", strings.Join(regexp.MustCompile(`(?m)^  [A-Z]+ .*;`).FindAllString(help, -1), "\n"))
	m.run(`psql -h /tmp -U ` + superuser + ` postgres -v ON_ERROR_STOP=1 -f roles.sql ` +
		`-c "ALTER ROLE countersign PASSWORD 'first'" -c 'CREATE DATABASE shop OWNER shop_app'`)
}

// installACMEHost runs the printed set-up for certbot on a host with nginx. A workload calls it by mutual TLS.
func (d *drill) installACMEHost() {
	edge := d.machines["www.shop"]
	printed := d.member().run(d.manual.command("identities/acme: account create") + " --ttl " + svidTTL.String())
	d.runACMESetUp(printed)
	allow(d.member(), edgeID, apiID)
	edge.serve("nginx", "root", "/opt/tools/nginx/usr/sbin/nginx -e stderr -c /packages/nginx.conf")
	d.verifiers = append(d.verifiers, tlsVerifier("nginx", "443", edge))
	d.addOutbound("nginx", "443", edgeID, d.machines["web-1"], edge)
}

func (d *drill) runACMESetUp(printed string) {
	edge := d.machines["www.shop"]
	d.sendRoots()
	for _, heading := range []string{"Every host", "certbot"} {
		block := regexp.MustCompile(`(?s)\n# ` + heading + `.*?\n\n`).FindString(printed)
		if block == "" {
			d.must(fmt.Errorf("acme account create printed no block %q", heading))
		}
		d.note("%s runs the printed block %q", edge.name, heading)
		edge.query("umask 022" + block)
	}
}

func (d *drill) sendRoots() {
	ca := d.member()
	ca.follow("identities/acme: > roots.pem")
	d.machines["www.shop"].write("/tmp/roots.pem", ca.read("/tmp/roots.pem"))
}
