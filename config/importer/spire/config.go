package spire

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"countersign.io/countersign/config"
	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/hclfile"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/parse/typed"
)

// memberPort differs from SPIRE's, so that both can run on one machine.
const memberPort = "8443"

// Config translates a server.conf or agent.conf into a member's or an agent's file. The report names settings, and
// quotes no value that could be a secret. The errors wrap identity.ErrInvalid.
func Config(name string, data []byte, o Options) ([]byte, *importer.Report, error) {
	c := &settings{Options: o, report: &importer.Report{}, out: map[string]any{}}
	text, err := c.translate(data)
	if err != nil {
		return nil, nil, importer.Invalid("%s: %v", name, err)
	}
	return text, c.report, nil
}

type settings struct {
	Options
	report *importer.Report
	out    map[string]any

	relative bool // a path is relative, and WorkDir is not set

	brokers      importer.Section // the agent's Broker API, which is translated after the plugins
	attestsPods  bool             // the agent has the workload attestor k8s
	podsToBroker bool             // that attestor lets every broker name every pod of the node
}

func (c *settings) translate(data []byte) ([]byte, error) {
	data, err := textfile.Decode(data)
	if err != nil {
		return nil, err
	}
	block, err := hclfile.Parse(data)
	if err != nil {
		return nil, fmt.Errorf("the file is not valid HCL or JSON: %w. If the file is YAML, convert it to JSON with "+
			"the same keys, for example with yq", err)
	}
	block.DropNulls() // SPIRE's chart writes "plugin_data": null
	top := importer.NewSection(block)
	isServer := top.Has("server")
	if isServer == top.Has("agent") || !top.Has("plugins") {
		return nil, errors.New("this is not a SPIRE server.conf or agent.conf. The file must have a plugins section, " +
			"and either a server or an agent section")
	}
	kind, main, plugin := "agent", c.agent, c.agentPlugin
	if isServer {
		kind, main, plugin = "server", c.server, c.serverPlugin
	}
	s := top.Section(kind)
	experimental := s.Section("experimental")
	c.common(s, experimental)
	main(s, experimental)
	c.rest(experimental)
	c.rest(s)
	for _, plugins := range top.Sections("plugins") {
		c.plugins(plugins, plugin)
	}
	c.broker(c.brokers)
	c.monitoring(top)
	c.rest(top)
	if err := top.Err(); err != nil {
		return nil, err
	}

	text := bytes.NewBufferString(fmt.Sprintf("version: %d\n", config.Version))
	e := yaml.NewEncoder(text)
	e.SetIndent(2)
	if err := errors.Join(e.Encode(c.out), e.Close()); err != nil {
		return nil, err
	}
	if isServer {
		_, err = config.ParseServer("for the member", text.Bytes())
	} else {
		_, err = config.ParseAgent("for the agent", text.Bytes())
	}
	if err != nil && c.relative {
		c.report.Leave("edit before use", "%s. To resolve relative paths, give SPIRE's working directory with "+
			"--work-dir", importer.Reason(err))
	} else if err != nil {
		c.report.Leave("edit before use", "%s", importer.Reason(err))
	}
	return text.Bytes(), nil
}

// setPath is set for a file. SPIRE takes a relative path from its working directory, and we accept none. A path of
// Windows stays as it is, and so is reported.
func (c *settings) setPath(setting, file string) {
	if file != "" && !path.IsAbs(file) && !strings.Contains(file, `\`) {
		file, c.relative = path.Join(c.WorkDir, file), c.WorkDir == ""
	}
	c.set(setting, file)
}

// set writes a setting such as log.level, unless the value is empty.
func (c *settings) set(setting string, value any) {
	if value == "" || value == false {
		return
	}
	section, keys := c.out, strings.Split(setting, ".")
	for _, key := range keys[:len(keys)-1] {
		if section[key] == nil {
			section[key] = map[string]any{}
		}
		section = section[key].(map[string]any)
	}
	section[keys[len(keys)-1]] = value
}

// rest reports the settings that nothing has read.
func (c *settings) rest(s importer.Section) {
	for _, key := range s.Keys() {
		c.report.Leave(s.Name(key), "Countersign has no equivalent setting")
	}
}

// unneeded notes why those of the keys that are there need no translation.
func (c *settings) unneeded(s importer.Section, why string, keys ...string) {
	for _, key := range keys {
		if s.Has(key) {
			c.report.Note(s.Name(key), why)
		}
	}
	s.Skip(keys...)
}

// off accepts those of the keys that are false, which is how Countersign behaves, and reports those that are true.
// A key that is not known needs rest instead, because its false may be a restriction.
func (c *settings) off(s importer.Section, keys ...string) {
	for _, key := range keys {
		if s.Bool(key) {
			c.report.Leave(s.Name(key), "Countersign has no equivalent setting, and behaves as if it were false")
		}
	}
}

func (c *settings) common(s, experimental importer.Section) {
	name := s.Text("trust_domain")
	if name == "" {
		s.Fail("trust_domain", "the setting is missing")
	} else if !c.TrustDomain.IsZero() && typed.TrustDomain(name) != c.TrustDomain.Name() {
		s.Fail("trust_domain", "the value is %.100q, but %s was expected", name, c.TrustDomain)
	}
	c.set("trust_domain", name)
	c.set("log.level", strings.ToLower(s.Text("log_level")))
	c.set("log.format", strings.ToLower(s.Text("log_format")))
	c.unneeded(s, "logs go to standard error", "log_file", "log_file_rotation")
	c.unneeded(s, "the fields of log records cannot be configured", "log_source_location", "log_selectors")
	c.unneeded(s, "not kept, because Countersign needs its own data directory", "data_dir")

	c.set("drafts.wit", experimental.Bool("enable_wit_svids"))
	c.off(experimental, "require_pq_kem")
	experimental.Skip("enable_yaml_config")
}

func (c *settings) monitoring(top importer.Section) {
	if h := top.Section("health_checks"); h.Bool("listener_enabled") {
		host := strings.Replace(cmp.Or(h.Text("bind_address"), "localhost"), "localhost", "127.0.0.1", 1)
		c.set("health", hostPort(host, cmp.Or(h.Text("bind_port"), "80")))
		c.unneeded(h, "the paths are /live and /ready", "live_path", "ready_path")
		c.unneeded(h, "the interval cannot be configured", "check_interval")
		c.rest(h)
	}
	for _, t := range top.Sections("telemetry") {
		c.unneeded(t, "metrics are served at /metrics on the \"health\" address, and their names differ from SPIRE's "+
			"(docs/reference/metrics.md)",
			"prometheus")
		for _, key := range []string{"dogstatsd", "m3", "statsd"} {
			if t.Has(key) {
				c.report.Leave(t.Name(key), "Countersign does not push metrics. Let a collector scrape /metrics "+
					"(docs/reference/metrics.md)")
				t.Skip(key)
			}
		}
		c.rest(t)
	}
}

func hostPort(host, port string) string { return net.JoinHostPort(strings.Trim(host, "[]"), port) }

// plugins calls translate for each enabled plugin, with a name such as nodeattestor.x509pop and its plugin_data.
// translate returns false for a plugin without a counterpart.
func (c *settings) plugins(all importer.Section, translate func(name string, data importer.Section) bool) {
	// The node attestors come first, because they show whether the members run in Kubernetes.
	for _, kind := range append([]string{"nodeattestor"}, all.Keys()...) {
		for _, group := range all.Sections(kind) {
			for _, name := range group.Keys() {
				for _, p := range group.Sections(name) {
					if p.Has("enabled") && !p.Bool("enabled") {
						continue
					}
					data := p.Section("plugin_data")
					data.Path = all.Name(kind + "." + name)
					switch {
					case p.Has("plugin_cmd"):
						c.report.Leave(data.Path, "external plugins are not supported")
					case p.Has("plugin_data_file"):
						c.report.Leave(data.Path, "plugin_data_file is not read. Copy the file's content into "+
							"plugin_data")
					case !translate(kind+"."+name, data):
						c.report.Leave(data.Path, "Countersign has no equivalent of this plugin")
					}
				}
			}
		}
	}
}

func (c *settings) lifetime(s importer.Section, key, ours string, limit time.Duration) {
	text := s.Text(key)
	if text == "" {
		return
	}
	d, err := time.ParseDuration(text)
	if err != nil || d < 0 {
		s.Fail(key, "expected a duration such as 1h")
	} else if d > limit {
		c.report.Note(s.Name(key), "shortened to 24h, the longest that members issue")
	}
	c.set(ours, typed.Format(min(d, limit)))
}

func (c *settings) server(s, experimental importer.Section) {
	c.set("listen", hostPort(cmp.Or(s.Text("bind_address"), "0.0.0.0"), memberPort))
	c.unneeded(s, "members listen on port "+memberPort+", so that SPIRE can keep its own", "bind_port")
	c.unneeded(s, "not kept, because the admin API differs from SPIRE's", "socket_path")
	c.unneeded(experimental, "not kept, because the admin API differs from SPIRE's", "named_pipe_name")
	c.unneeded(s, "the audit log is always on (docs/admin/audit.md)", "audit_log_enabled",
		"audit_log_exclude_agent_sync")
	c.unneeded(s, "not kept, because Countersign's ca.ttl is the lifetime of the root, which signs short-lived "+
		"intermediates (docs/operate/rotation.md)",
		"ca_ttl")
	c.unneeded(s, "the subject of CA certificates cannot be configured", "ca_subject")
	c.lifetime(s, "default_svid_ttl", "x509_ttl", identity.MaxX509TTL)
	c.lifetime(s, "default_x509_svid_ttl", "x509_ttl", identity.MaxX509TTL)
	c.lifetime(s, "default_jwt_svid_ttl", "jwt_ttl", identity.MaxJWTTL)
	c.set("x509_hashed_subject", true)
	c.report.Note("x509_hashed_subject", "enabled, because SPIRE's SVIDs always have a subject, and some programs "+
		"need one. The subject differs from SPIRE's (docs/reference/identities.md#subjects)")
	c.jwt(s)
	c.rateLimits(s.Section("ratelimit"))
	c.authorityKeys(s)
	var admins []map[string]string
	for _, id := range s.Texts("admin_ids") {
		admins = append(admins, map[string]string{"id": id, "role": string(c.AdminRole)})
	}
	if len(admins) > 0 && c.AdminRole == "" {
		c.report.Leave(s.Name("admin_ids"), "these admins need a role. Choose one with --admin-role")
	} else if len(admins) > 0 {
		c.set("admin.ids", admins)
		c.report.Note(s.Name("admin_ids"), powerNote)
	}
	c.federation(s.Section("federation"))

	c.unneeded(experimental, "members have no cache of a database", "cache_reload_interval", "event_timeout",
		"events_based_cache", "full_cache_reload_interval", "prune_events_older_than", "sql_transaction_timeout")
	c.unneeded(experimental, "Countersign assigns its own agent IDs", "agent_spiffe_id_as_selector",
		"allow_nonconforming_agent_ids")
	c.unneeded(experimental, "not kept, because WIT-SVIDs have the lifetime and the signing key of JWT-SVIDs",
		"default_wit_svid_ttl", "wit_key_type")
}

func (c *settings) jwt(s importer.Section) {
	if issuer := s.Text("jwt_issuer"); issuer == "" || identity.CheckIssuer(issuer) == nil {
		c.set("oidc.issuer", issuer)
	} else {
		c.set("jwt_issuer", issuer)
		c.set("oidc.off", true)
		c.report.Note(s.Name("jwt_issuer"), "kept, but members serve no OIDC discovery and no /keys, because the "+
			"issuer is not an https URL that oidc.issuer accepts (docs/reference/spire.md#the-jwt-issuer)")
	}

	const disable, always = "disable_jwt_svids", "members always issue JWT-SVIDs"
	written := s.Has(disable)
	if s.Bool(disable) {
		c.report.Leave(s.Name(disable), always)
	} else if written {
		c.report.Note(s.Name(disable), always)
	}
}

// rateLimits accepts the limits that are on, as they are by default. Ours cannot be turned off.
func (c *settings) rateLimits(s importer.Section) {
	for _, key := range []string{"attestation", "signing"} {
		if !s.Has(key) {
			continue
		}
		if s.Bool(key) {
			c.report.Note(s.Name(key), "members have their own rate limits (docs/reference/limits.md)")
		} else {
			c.report.Leave(s.Name(key), "the members' rate limits cannot be turned off (docs/reference/limits.md)")
		}
	}
	c.rest(s)
}

func (c *settings) federation(f importer.Section) {
	for _, partners := range f.Sections("federates_with") {
		for _, name := range partners.Keys() {
			for _, partner := range partners.Sections(name) {
				c.report.Leave(f.Name("federates_with."+name), "federations are not set in the configuration file. "+
					"Add this one with countersign federation create %s", federationArguments(name, partner))
			}
		}
	}
	if f.Has("bundle_endpoint") {
		e := f.Section("bundle_endpoint")
		port := cmp.Or(e.Text("port"), "443")
		if port == memberPort {
			port = "8444"
			c.report.Note(e.Name("port"), "moved to "+port+", because members listen on "+memberPort)
		}
		c.set("public.listen", hostPort(cmp.Or(e.Text("address"), "0.0.0.0"), port))
		c.set("federation.refresh_hint", e.Text("refresh_hint"))
		c.report.Note(e.Path, "federated trust domains need the new endpoint's URL and SPIFFE ID "+
			"(docs/access/federation.md)")
		profile := e.Section("profile")
		profile.Skip("https_spiffe")
		web := profile.Section("https_web")
		for _, acme := range append(e.Sections("acme"), web.Sections("acme")...) {
			if !acme.Bool("tos_accepted") {
				c.report.Leave(acme.Path, "tos_accepted is not set, and enabling ACME on a member would accept the "+
					"terms of service")
				continue
			}
			c.set("public.tls.acme.hosts", acme.Texts("domain_name"))
			c.set("public.tls.acme.email", acme.Text("email"))
			c.set("public.tls.acme.directory", acme.Text("directory_url"))
			c.rest(acme)
		}
		files := web.Section("serving_cert_file")
		c.setPath("public.tls.cert_file", files.Text("cert_file_path"))
		c.setPath("public.tls.key_file", files.Text("key_file_path"))
		c.unneeded(files, "the files are read again when they change", "file_sync_interval")
		for _, s := range []importer.Section{files, web, profile, e} {
			c.rest(s)
		}
	}
	c.rest(f)
}

// federationArguments returns those of countersign federation create. A value that a shell would interpret, or a URL
// that may hold a secret, becomes a placeholder.
func federationArguments(name string, partner importer.Section) string {
	word := func(text, placeholder string) string {
		if plainWord.MatchString(text) {
			return text
		}
		return placeholder
	}
	text := word(name, "TRUST-DOMAIN") + " --url " + word(partner.Text("bundle_endpoint_url"), "URL")
	profile := partner.Section("bundle_endpoint_profile")
	if !profile.Has("https_spiffe") {
		return text + " --profile https_web"
	}
	return text + " --profile https_spiffe --endpoint-id " +
		word(profile.Section("https_spiffe").Text("endpoint_spiffe_id"), "SPIFFE-ID") +
		" --bundle-file FILE, where FILE is the output of spire-server bundle list -format spiffe -id spiffe://" +
		word(name, "TRUST-DOMAIN")
}

var plainWord = regexp.MustCompile(`^\w[\w.:/-]*$`)

func (c *settings) agent(s, experimental importer.Section) {
	c.setPath("socket", cmp.Or(s.Text("socket_path"), "/tmp/spire-agent/public/api.sock"))
	c.report.Note(s.Name("socket_path"), "kept, so that applications need no change. Stop SPIRE's agent before you "+
		"start Countersign's")
	if s.Bool("disable_sds_api") {
		c.report.Leave(s.Name("disable_sds_api"), "the agent always serves SDS to callers that send the Workload "+
			"API's header")
	} else {
		c.set("sds_without_header", true)
		c.report.Note("sds_without_header", "enabled, so that Envoy connects as it did to SPIRE. Remove the setting "+
			"if you do not run Envoy (docs/reference/threat-model.md)")
	}
	c.sds(s.Section("sds"))
	c.off(s, "disable_workload_api", "allow_pidfd_uid_gid_mismatch")
	c.workloadKeys(s)
	if host := s.Text("server_address"); host != "" {
		c.set("servers", []string{hostPort(host, memberPort)})
		c.report.Note(s.Name("server_address"), "kept in servers, with port "+memberPort+". Change it if the "+
			"members run elsewhere")
	}
	s.Skip("server_port")
	c.set("bundle_file", "/etc/countersign/bundle.pem")
	c.unneeded(s, "not kept, because the agent must verify Countersign's members, not SPIRE", "trust_bundle_path",
		"trust_bundle_url", "trust_bundle_format", "trust_bundle_unix_socket", "trust_bundle_spiffe_workload_api",
		"insecure_bootstrap")
	c.unneeded(s, "not kept, because the agent retries by itself, and reads bundle_file again at each first contact",
		"rebootstrap_mode", "rebootstrap_delay", "retry_bootstrap")
	c.unneeded(s, "SPIRE's join tokens do not work with Countersign", "join_token", "join_token_file")

	c.brokers = experimental.Section("broker")
	c.off(experimental, "use_xds")
	c.unneeded(experimental, "members push changes to the agent, which needs no tuning", "sync_interval",
		"sync_retry_backoff", "rpc_timeout", "max_bundle_workers", "use_sync_authorized_entries")
}

// sds translates the names of Envoy's secrets. Ours are SPIRE's defaults, and cannot be changed. The exception is the
// setup for Istio, which renames ROOTCA (by custom to "null") in order to give that name to all bundles.
func (c *settings) sds(s importer.Section) {
	name := func(key, ours string, also ...string) string {
		text := cmp.Or(s.Text(key), ours)
		if text != ours && !slices.Contains(also, text) {
			c.report.Leave(s.Name(key), "SDS resource names cannot be changed. docs/reference/envoy.md lists the "+
				"fixed names")
		}
		return text
	}
	name("default_svid_name", "default")
	own := name("default_bundle_name", "ROOTCA", "null")
	all := name("default_all_bundles_name", "ALL", "ROOTCA")
	c.set("sds_federated_rootca", all == "ROOTCA" && own != "ROOTCA")
	if s.Bool("disable_spiffe_cert_validation") {
		c.report.Leave(s.Name("disable_spiffe_cert_validation"), "set it in the metadata of Envoy's node instead")
	}
	c.rest(s)
}
