// Package countersign holds nothing but this test, which keeps the house in order: who may import whom, and the
// conventions that a reader relies on. docs/dev/WALK.md draws the house.
package countersign

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

const module = "countersign.io/countersign"

// house says for each package what of ours it may import. A package's subfolders live under the same rule and may
// import each other. Every package may import internal/keys/fips, internal/telemetry/redact, internal/retry,
// internal/revocation, internal/epoch, internal/idle, internal/task, internal/parse/textfile,
// internal/telemetry/trace, internal/featurelevel, internal/errcode, internal/prose, internal/cause and
// internal/shellword.
var house = map[string][]string{
	"identity":                    {},
	"internal/durable":            {},
	"internal/anchor":             {"identity"},
	"internal/auditwords":         {"identity", "api", "audit", "intention", "internal/errtext", "internal/reasontext"},
	"internal/reasontext":         {"intention"},
	"internal/keys/hsm":           {"internal/durable"},
	"internal/parse/certfile":     {},
	"internal/authn/origin":       {"identity"},
	"internal/authn":              {"identity", "attestor", "secret", "internal/authn/origin", "internal/stranded"},
	"internal/epoch":              {"identity"},
	"internal/revocation":         {"identity", "internal/authn/origin"},
	"internal/parse/pubkeys":      {"identity", "internal/parse/certfile"},
	"internal/telemetry/redact":   {},
	"internal/keys/vault":         {"internal/parse/certfile"},
	"internal/parse/input":        {"identity", "internal/parse/certfile"},
	"internal/keys/fips":          {},
	"internal/keys/cloudguard":    {},
	"internal/keys/kmsscheme":     {},
	"internal/keys/lostkey":       {},
	"internal/keys/tpm":           {"identity", "api", "attestor", "internal/parse/input"},
	"internal/prose":              {},
	"internal/shellword":          {},
	"internal/acmetimer":          {},
	"internal/dblogin":            {},
	"internal/cause":              {},
	"internal/secretcopy":         {},
	"internal/secrettemplate":     {"identity", "secret"},
	"internal/origins":            {},
	"internal/resolve":            {},
	"internal/failover":           {"identity", "internal/resolve"},
	"internal/rootcert":           {},
	"internal/testing/roottest":   {},
	"internal/selfsigned":         {},
	"internal/testing/simnet":     {},
	"internal/simulated":          {"dbcreds", "server"},
	"internal/distrust":           {"identity", "internal/durable", "internal/parse/input"},
	"internal/testing/idptest":    {},
	"internal/testing/acmetest":   {},
	"internal/telemetry/health":   {"internal/errtext"},
	"internal/errtext":            {"identity"},
	"internal/telemetry/stall":    {},
	"internal/testing/manual":     {},
	"internal/telemetry/metrics":  {},
	"internal/retry":              {},
	"internal/task":               {},
	"internal/idle":               {},
	"internal/ifunchanged":        {},
	"internal/patience":           {},
	"internal/featurelevel":       {},
	"internal/errcode":            {},
	"internal/testing/oldtext":    {},
	"internal/fence":              {"internal/durable"},
	"internal/parse/textfile":     {},
	"internal/telemetry/trace":    {},
	"internal/telemetry/loglevel": {"identity", "internal/errtext"},
	"seal": {
		"identity", "internal/durable", "internal/keys/hsm", "internal/keys/vault", "internal/keys/cloudguard",
		"internal/keys/lostkey",
	},
	"raft": {
		"raft/disk", "internal/durable", "internal/retry", "internal/telemetry/stall", "internal/fence",
	},
	"raft/disk": {"internal/durable", "internal/freepages"},
	"config": {
		"identity", "internal/spireparent", "internal/parse/typed", "internal/parse/yamlfile",
	},
	"internal/parse/typed": {},
	"api":                  {"identity", "internal/parse/pubkeys"},
	"store": {
		"identity", "secret", "raft", "internal/authn/origin", "internal/durable", "internal/freepages",
		"internal/overlap", "internal/precondition", "internal/sortedset", "internal/txn", "internal/anchor",
		"internal/stranded",
	},
	"intention": {"identity"},
	"dbcreds":   {"internal/dblogin"},
	"secret":    {"identity"},
	"proxy": {
		"identity", "intention", "mesh", "internal/mesh/imports", "internal/sockopt", "internal/reasontext",
		"internal/mesh/postquantum",
	},
	"proxy/feed":   {"identity", "api", "intention", "internal/revocation/delta", "internal/rootcert"},
	"sdk":          {"identity", "api", "intention", "proxy", "proxy/feed"},
	"mesh":         {"identity"},
	"mesh/capture": {"identity", "attestor", "mesh", "internal/durable", "internal/mesh/kernel", "internal/sockopt"},
	"mesh/gateway": {"identity", "api", "mesh"},
	"mesh/inject":  {"identity", "mesh", "internal/mesh/postquantum"},
	"mesh/lookup":  {"identity", "api", "mesh"},
	"mesh/probe":   {"identity", "mesh"},
	"mesh/webhook": {"identity", "mesh", "mesh/inject"},
	"ca":           {"identity", "internal/authn/origin"},
	"ca/kmskey":    {"identity", "internal/keys/hsm", "internal/keys/cloudguard", "internal/keys/kmsscheme"},
	"ca/upstream": {
		"internal/keys/cloudguard", "internal/durable",
		"identity", "api", "ca/kmskey", "internal/keys/vault", "internal/parse/certfile", "internal/resolve",
		"internal/failover",
	},
	"audit":  {"identity", "internal/anchor", "internal/durable"},
	"backup": {"identity", "seal", "internal/durable"},
	"attestor": {
		"identity", "api", "internal/peercred", "internal/parse/certfile", "internal/parse/pubkeys", "internal/x509pop",
	},
	"internal/x509pop": {},
	"internal/adapt": {
		"identity", "attestor", "audit", "internal/dblogin", "secret", "internal/anchor", "internal/authn",
		"internal/authn/origin", "internal/txn", "internal/stranded", "internal/pages",
	},
	// see also serverLayers
	"server": {
		"internal/secretcopy", "internal/mesh/meshoff", "internal/checks", "internal/dblogin", "internal/selfsigned",
		"identity", "api", "ca", "attestor", "audit", "intention", "mesh", "mesh/lookup", "secret", "server/rpc",
		"dbcreds", "internal/authn", "internal/authn/origin", "internal/distrust", "internal/telemetry/loglevel",
		"internal/parse/certfile", "internal/parse/pubkeys", "internal/anchor", "internal/revocation/delta",
		"internal/overlap", "internal/precondition", "internal/manifest", "internal/txn", "internal/warning",
		"internal/mesh/kernel",
		"internal/mesh/imports", "internal/telemetry/diagnostics", "internal/receipt", "internal/adapt",
		"internal/acmetimer", "internal/stranded", "internal/patience", "internal/pages", "internal/ifunchanged",
		"internal/errtext", "internal/failover", "internal/rootcert",
	},
	"server/rpc": {
		"identity", "api", "audit", "internal/adapt", "internal/authn", "internal/origins", "internal/peercred",
		"internal/socketpath",
	},
	"server/servertest": {"identity", "api", "ca", "attestor", "audit", "seal", "server", "server/rpc", "store"},

	"internal/simulated/hostclock": {},
	"agent": {
		"identity", "api", "attestor", "internal/authn/origin", "internal/durable", "internal/distrust",
		"internal/resolve", "internal/failover", "internal/revocation/delta", "internal/simulated/hostclock",
		"internal/x509pop", "internal/selfsigned", "internal/rootcert",
	},
	"workloadapi": {
		"identity", "attestor", "internal/durable", "internal/peercred", "mesh", "internal/bundledoc",
		"internal/socketpath", "api",
	},
	"workloadapi/mesh": {
		"identity", "api", "attestor", "intention", "mesh", "mesh/lookup", "workloadapi", "internal/revocation/delta",
	},
	"federation": {"identity", "internal/parse/certfile", "internal/origins"},
	"vaultapi":   {"identity", "secret", "internal/authn", "internal/authn/origin", "internal/origins"},
	"controller": {
		"identity", "api", "intention", "internal/importer", "internal/parse/pubkeys", "internal/secretcopy",
		"internal/errtext",
	},
	"deploy":  {"identity"},
	"console": {"identity", "api", "internal/auditwords", "internal/authn", "internal/parse/typed", "internal/errtext"},
	"member": {
		"internal/secretcopy", "internal/keys/hsm", "internal/keys/kmsscheme", "internal/checks",
		"identity", "api", "attestor", "audit", "backup", "ca", "ca/kmskey", "ca/upstream", "config", "controller",
		"deploy", "federation", "raft", "seal", "server", "store", "workloadapi", "internal/parse/certfile",
		"internal/durable", "internal/telemetry/health", "internal/parse/input", "internal/telemetry/metrics",
		"internal/keys/vault", "secret", "server/rpc", "mesh", "mesh/inject", "mesh/webhook", "vaultapi",
		"internal/telemetry/loglevel", "internal/backupkey", "internal/authn", "internal/authn/origin",
		"internal/telemetry/stall", "internal/kubesettings", "internal/keys/tpm", "internal/distrust",
		"internal/origins", "internal/resolve", "internal/simulated", "dbcreds", "internal/mesh/imports",
		"internal/failover",
		"internal/telemetry/diagnostics", "internal/receipt", "internal/adapt", "internal/fence", "internal/pages",
		"internal/mesh/meshoff", "internal/mesh/postquantum",
		"internal/keys/lostkey",
	},
	"workloadapi/envoy": {
		"identity", "api", "intention", "proxy", "workloadapi", "workloadapi/mesh", "internal/revocation/delta",
	},
	"workloadapi/wit":    {"identity", "api", "attestor"},
	"workloadapi/broker": {"identity", "attestor", "workloadapi"},
	"workloadapi/secrets": {
		"identity", "api", "attestor", "secret", "workloadapi", "internal/secretcopy", "internal/secrettemplate",
	},
	"workloadapi/csi": {
		"identity", "attestor", "internal/durable", "internal/peercred", "mesh", "workloadapi", "workloadapi/secrets",
		"internal/secrettemplate",
	},
	"internal/revocation/delta": {"identity", "api"},
	"internal/testing/newest":   {"server/servertest", "store"},

	"internal/testing/failovertest": {"identity", "api", "attestor", "ca", "internal/resolve", "internal/failover"},

	"internal/telemetry/diagnostics": {"identity", "internal/peercred"},
	"internal/receipt":               {"api"},

	"internal/freepages":         {},
	"internal/peercred":          {},
	"internal/footprint":         {},
	"internal/testing/cloudtest": {},
	"internal/testing/spiretest": {},
	"internal/mesh/postquantum":  {},
	"internal/testing/tlstap":    {},

	"internal/overlap":      {"internal/sortedset"},
	"internal/pages":        {},
	"internal/precondition": {},
	"internal/sortedset":    {},
	"internal/stranded":     {},
	"internal/txn":          {},
	"internal/warning":      {},

	"internal/parse/yamlfile": {"identity", "internal/parse/typed"},
	"internal/manifest": {
		"identity", "api", "attestor", "federation", "secret", "internal/parse/certfile", "internal/mesh/rulefile",
		"internal/authn", "internal/parse/typed", "internal/parse/pubkeys", "internal/warning",
		"internal/parse/yamlfile",
	},

	"cmd/internal/exit": {},
	"cmd/internal/otlp": {"identity", "config", "internal/parse/certfile", "internal/parse/input"},
	"internal/mesh/rulefile": {
		"identity", "api", "intention", "internal/parse/typed", "internal/warning", "internal/parse/yamlfile",
	},
	"cmd/internal/mesh/generate": {"identity", "api", "intention"},
	"cmd/internal/mesh/simulate": {"identity", "intention", "mesh", "internal/mesh/rulefile"},
	"cmd/internal/mesh/directory": {
		"identity", "api", "intention", "mesh", "mesh/lookup", "proxy", "proxy/feed", "internal/mesh/imports",
	},
	"cmd/internal/mesh/export": {"mesh", "internal/mesh/imports"},
	"internal/mesh/kernel":     {},
	"internal/socketpath":      {},
	"internal/mesh/meshoff":    {"mesh"},
	"internal/sockopt":         {},
	"internal/mesh/imports":    {"identity", "mesh"},
	"cmd/internal/mesh/status": {"identity", "api", "intention", "mesh", "internal/auditwords"},
	"cmd/internal/mesh/envoyconf": {
		"identity", "intention", "proxy", "workloadapi/envoy", "internal/durable", "cmd/internal/run/proxy",
	},
	"cmd/internal/run/agent": {
		"internal/revocation/delta",
		"identity", "agent", "api", "attestor", "config", "mesh/lookup", "workloadapi", "workloadapi/broker",
		"workloadapi/csi", "workloadapi/envoy", "workloadapi/mesh", "workloadapi/secrets", "workloadapi/wit",
		"internal/parse/certfile", "internal/durable", "internal/telemetry/health", "internal/parse/input",
		"internal/telemetry/loglevel", "internal/distrust", "internal/telemetry/metrics", "cmd/internal/otlp",
		"internal/peercred", "cmd/internal/run/platform", "internal/keys/tpm", "internal/telemetry/diagnostics",
	},
	"cmd/internal/run/cloud": {"identity"},
	"cmd/internal/run/kms": {
		"identity", "api", "workloadapi", "internal/parse/certfile", "internal/parse/input", "internal/peercred",
		"cmd/internal/run/secrets",
	},
	"cmd/internal/run/platform": {"identity", "internal/parse/input"},
	"cmd/internal/run/files": {
		"identity", "api", "config", "workloadapi", "internal/parse/hclfile", "internal/parse/input",
	},
	"cmd/internal/run/proxy": {
		"identity", "api", "intention", "mesh", "mesh/capture", "mesh/gateway", "mesh/probe", "proxy", "proxy/feed",
		"internal/durable", "cmd/internal/exit", "internal/footprint", "internal/telemetry/health",
		"internal/telemetry/metrics", "internal/peercred", "cmd/internal/mesh/directory",
		"internal/telemetry/diagnostics",
	},
	"cmd/internal/run/secrets": {
		"identity", "api", "secret", "workloadapi/secrets", "internal/durable", "internal/parse/input",
		"internal/secrettemplate",
	},
	"cmd/internal/run/dev": {
		"identity", "api", "config", "member", "internal/durable", "cmd/internal/localsocket", "cmd/internal/run/agent",
	},
	"cmd/internal/run/controller": {
		"identity", "api", "attestor", "config", "controller", "deploy", "federation", "member",
		"internal/kubesettings", "secret",
	},

	"internal/backupkey": {},
	"internal/bundledoc": {"identity"},
	"cmd/internal/configcheck": {
		"identity", "config", "internal/durable", "internal/parse/input", "internal/socketpath",
	},
	"cmd/internal/localsocket": {"identity"},
	"cmd/internal/service":     {"cmd/internal/exit"},
	"internal/parse/hclfile":   {},
	"internal/spireparent":     {"identity"},

	"internal/kubesettings": {"identity", "config"},

	"cmd/internal/admin/browser": {},
	"cmd/internal/admin/check": {
		"identity", "api", "config", "internal/checks", "internal/peercred",
	},
	"internal/checks": {
		"identity", "api", "secret", "config", "internal/durable", "internal/parse/certfile", "internal/parse/input",
	},
	"cmd/internal/admin/client": {
		"identity", "api", "config", "internal/parse/certfile", "internal/durable", "internal/parse/input",
		"cmd/internal/localsocket", "internal/distrust", "internal/peercred", "internal/resolve", "internal/failover",
		"internal/parse/typed", "cmd/internal/admin/contexts", "internal/patience",
	},
	"cmd/internal/admin/contexts": {"identity", "internal/durable", "internal/parse/textfile"},
	"cmd/internal/admin/login": {
		"identity", "api", "attestor", "cmd/internal/admin/contexts", "internal/distrust", "internal/parse/input",
		"internal/resolve", "internal/failover",
		"internal/selfsigned",
	},
	"cmd/internal/admin/client/clienttest": {"identity", "api", "ca"},

	"internal/importer": {
		"identity", "config", "internal/parse/hclfile", "internal/spireparent", "internal/parse/typed",
		"internal/parse/yamlfile",
	},

	"cmd/internal/admin/consul": {
		"identity", "internal/importer", "internal/parse/hclfile", "internal/parse/yamlfile",
	},

	"cmd/internal/admin/install": {"identity", "config", "internal/kubesettings"},
	"cmd/internal/admin/kubejoin": {
		"identity", "api", "deploy", "cmd/internal/admin/install", "internal/parse/certfile", "internal/parse/pubkeys",
		"internal/retry",
	},
	"cmd/internal/admin/secretfile": {"identity", "secret", "internal/parse/yamlfile"},
	"cmd/internal/admin/secretimport": {
		"identity", "api", "secret", "cmd/internal/admin/client", "cmd/internal/admin/secretfile",
	},
	"cmd/internal/admin/setup": {
		"identity", "attestor", "config", "internal/durable", "internal/parse/input",
	},

	"cmd/countersign":       {"cmd/internal/admin", "cmd/internal/cli"},
	"cmd/countersign-agent": {"cmd/internal/node", "cmd/internal/cli"},
	"internal/version":      {},
	"cmd/internal/cli": {
		"internal/version", "internal/telemetry/diagnostics", "identity", "config", "cmd/internal/configcheck",
		"cmd/internal/exit", "internal/telemetry/loglevel", "internal/parse/typed", "internal/errtext",
	},
	"cmd/internal/admin":   {"*"},
	"cmd/internal/node":    {"*"},
	"cmd/internal/clitest": {"config", "cmd/internal/cli", "integration", "internal/testing/manual"},

	"integration": {"*"},
}

// serverLayers orders package server and its subpackages. Each may import only the layers before its own, so the
// services in one layer reach each other only through the interfaces that they declare.
var serverLayers = [][]string{
	{"internal/rollcall", "internal/crosscert"},
	{"rpc"},
	{"peers", "mtls", "usage"},
	{"checkup", "servertest", "internal/nodenames", "internal/logsearch"},
	{"internal/finding"},
	{"internal/checks", "internal/refused"},
	{"access", "clock", "internal/holders", "internal/copies"},
	{"internal/view"},
	{"internal/gather"},
	{"census", "internal/losses", "internal/effects"},
	{"internal/write", "internal/joined"},
	{
		"admission", "authority", "directory", "export", "home", "issuance", "membership", "operator", "partners",
		"push", "rules", "logging", "internal/migration", "internal/providers", "internal/people", "internal/brokers",
		"internal/scopes", "internal/revocations", "internal/anchors", "internal/syncs", "internal/debugging",
		"internal/sites",
	},
	{"secrets", "internal/accounts", "internal/kubedrift"},
	{"databases", "insight", "transit", "internal/apply"},
	{"server"},
}

// agentMustNotLink is what the node agent must never carry: what it does not link, it cannot do, and need not keep in
// memory.
var agentMustNotLink = []string{
	"member", "raft", "raft/disk", "store", "ca", "seal", "server", "server/rpc", "audit", "backup", "federation",
	"controller", "deploy", "internal/keys/vault", "internal/keys/hsm", "dbcreds", "internal/dblogin",
}

type source struct {
	path string // slash-separated, from the root
	pkg  string // folder
	test bool
	file *ast.File
	fset *token.FileSet
}

func sources(t *testing.T) []source {
	t.Helper()
	out, err := parseSources()
	if err != nil {
		t.Fatal(err)
	}
	if len(out) < 50 {
		t.Fatalf("found only %d source files: this test looks in the wrong place", len(out))
	}
	return out
}

// parseSources parses the module once for all tests.
var parseSources = sync.OnceValues(func() ([]source, error) {
	var out []source
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			if name := d.Name(); name != "." && (strings.HasPrefix(name, ".") || name == "testdata" || name == "bin") {
				return filepath.SkipDir
			}
			if _, err := os.Stat(filepath.Join(path, "go.mod")); err == nil && path != "." {
				return filepath.SkipDir // a module of its own
			}
			return nil
		}
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, ".pb.go") || filepath.Dir(path) == "." {
			return nil
		}
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		fset := token.NewFileSet()
		f, err := parser.ParseFile(fset, path, data, parser.ParseComments)
		if err != nil {
			return err
		}
		out = append(out, source{
			path: filepath.ToSlash(path), pkg: filepath.ToSlash(filepath.Dir(path)),
			test: strings.HasSuffix(path, "_test.go"),
			file: f, fset: fset,
		})
		return nil
	})
	return out, err
})

// owner is the entry of the house that a folder lives under.
func owner(pkg string) (string, bool) {
	for p := pkg; p != "."; p = filepath.ToSlash(filepath.Dir(p)) {
		if _, ok := house[p]; ok {
			return p, true
		}
	}
	return "", false
}

func imports(s source) []string {
	var out []string
	for _, i := range s.file.Imports {
		if p, ok := strings.CutPrefix(strings.Trim(i.Path.Value, `"`), module+"/"); ok {
			out = append(out, p)
		}
	}
	return out
}

func TestHouseImportsGoDown(t *testing.T) {
	for _, s := range sources(t) {
		own, ok := owner(s.pkg)
		if !ok {
			t.Errorf("%s: no place in the house for package %s", s.path, s.pkg)
			continue
		}
		if s.test && strings.HasSuffix(s.file.Name.Name, "_test") {
			continue // an external test may use what it likes
		}
		for _, imp := range imports(s) {
			to, ok := owner(imp)
			listed := slices.Contains(house[own], to) || slices.Contains(house[own], "*")
			common := slices.Contains([]string{
				"internal/keys/fips", "internal/telemetry/redact", "internal/retry", "internal/revocation",
				"internal/epoch", "internal/parse/textfile", "internal/telemetry/trace", "internal/idle",
				"internal/task", "internal/featurelevel", "internal/errcode", "internal/prose", "internal/shellword",
				"internal/cause",
			}, to)
			if !ok || to != own && !common && !listed && !s.test {
				t.Errorf("%s: %s may not import %s (it may: %v)", s.path, own, imp, house[own])
			}
			if to == "controller" && own != "controller" && !slices.Contains(house[own], to) {
				t.Errorf("%s: only the packages that run the controller import it, even in tests", s.path)
			}
			if to == "config" && own != "config" && !listed {
				t.Errorf("%s: only the packages that wire a program import config, even in tests", s.path)
			}
		}
	}
}

// seeSPIREKeys lists the files that may read the keys that a bundle carries for SPIRE. They store or pass on those
// keys, or serve them to workloads and partners. None may verify a member, an agent, an admin or a token with them.
var seeSPIREKeys = []string{
	"identity/migration.go", "store/bundle.go", "store/migration.go", "api/convert.go",
	"internal/distrust/distrust.go", "server/partners/admin.go",
	"member/listen.go", "member/federation.go", "member/acme.go", "member/control/control.go",
	"agent/internal/trust/bundles.go", "agent/internal/state/formats.go",
	"cmd/internal/admin/bundle.go", "cmd/internal/admin/mint.go",
}

func TestHouseSPIREKeysAreForWorkloads(t *testing.T) {
	reads := regexp.MustCompile(`^(FromSPIRE|ForWorkloads|WorkloadBundle|(Get)?Spire(X509|Jwt)Authorities)$`)
	for _, s := range sources(t) {
		if s.test || slices.Contains(seeSPIREKeys, s.path) {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			e, ok := n.(*ast.SelectorExpr)
			if ok && reads.MatchString(e.Sel.Name) {
				t.Errorf("%s: %s reads SPIRE's keys: see seeSPIREKeys", s.fset.Position(e.Pos()), e.Sel.Name)
			}
			return true
		})
	}
}

// Flags belong to cmd, so that everything else can be called and tested without a command line.
func TestHouseFlagsStayInCmd(t *testing.T) {
	commands := []string{"cmd/internal/admin", "cmd/internal/node", "cmd/internal/cli", "cmd/internal/clitest"}
	for _, s := range sources(t) {
		own, _ := owner(s.pkg)
		if !slices.Contains(commands, own) && (importsName(s, "cobra") || importsName(s, "pflag")) {
			t.Errorf("%s: only %v import cobra and pflag", s.path, commands)
		}
	}
}

// That package serves profiles and the command line to anybody, on any port that uses the default mux.
func TestHouseProfilesAreNotServed(t *testing.T) {
	for _, s := range sources(t) {
		for _, i := range s.file.Imports {
			if i.Path.Value == `"net/http/pprof"` {
				t.Errorf("%s imports net/http/pprof: use internal/telemetry/diagnostics", s.path)
			}
		}
	}
}

func inServer(pkg string) bool { return strings.HasPrefix(pkg+"/", "server/") }

func TestHouseServerLayers(t *testing.T) {
	layer := func(pkg string) int {
		return slices.IndexFunc(serverLayers, func(names []string) bool {
			return slices.Contains(names, strings.TrimPrefix(pkg, "server/"))
		})
	}
	for _, s := range sources(t) {
		if !inServer(s.pkg) || s.test {
			continue
		}
		if layer(s.pkg) < 0 {
			t.Errorf("%s: add package %s to serverLayers", s.path, s.pkg)
		}
		for _, imp := range imports(s) {
			if inServer(imp) && layer(imp) >= layer(s.pkg) {
				t.Errorf("%s may not import %s: declare an interface, and connect it in server/wire.go", s.path, imp)
			}
		}
	}
}

func TestHouseAgentLinksOnlyItsSide(t *testing.T) {
	visitLinked(t, "cmd/countersign-agent", func(pkg, via string) {
		if own, _ := owner(pkg); slices.Contains(agentMustNotLink, own) || pkg == "attestor/kube" {
			t.Errorf("countersign-agent links %s by way of %s", pkg, via)
		}
	})
}

// The server links the agent for countersign dev, but not what only a real node or a pod needs.
func TestHouseServerLinksNothingOfANode(t *testing.T) {
	visitLinked(t, "cmd/countersign", func(pkg, via string) {
		if slices.Contains([]string{"mesh/capture", "mesh/gateway", "cmd/internal/run/proxy"}, pkg) {
			t.Errorf("countersign links %s by way of %s: see docs/dev/BINARIES.md", pkg, via)
		}
	})
}

// visitLinked calls check for each package of ours that a program links.
func visitLinked(t *testing.T, program string, check func(pkg, via string)) {
	all := map[string][]string{}
	for _, s := range sources(t) {
		if !s.test {
			all[s.pkg] = append(all[s.pkg], imports(s)...)
		}
	}
	seen := map[string]bool{}
	var visit func(pkg, via string)
	visit = func(pkg, via string) {
		if seen[pkg] {
			return
		}
		seen[pkg] = true
		check(pkg, via)
		for _, i := range all[pkg] {
			visit(i, via+" > "+i)
		}
	}
	visit(program, program)
	if len(seen) < 5 {
		t.Fatalf("saw only %d packages", len(seen))
	}
}

// testHarness is test code, although other packages import it. It may keep what TestMain sets up in variables.
const testHarness = "integration/internal/harness"

func TestHouseConventions(t *testing.T) {
	documented := map[string]bool{}
	for _, s := range sources(t) {
		if s.file.Doc != nil && !s.test {
			documented[s.pkg] = true
		} else if _, ok := documented[s.pkg]; !ok && !s.test {
			documented[s.pkg] = false
		}
		base := filepath.Base(s.pkg)
		if slices.Contains([]string{"util", "utils", "common", "helpers", "misc"}, base) {
			t.Errorf("%s: a package called %s says nothing about what is in it", s.path, base)
		}
		if s.test {
			continue
		}
		for _, d := range s.file.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				checkFunc(t, s, d)
			case *ast.GenDecl:
				if d.Tok == token.VAR && s.pkg != testHarness {
					checkVars(t, s, d)
				}
			}
		}
	}
	for pkg, ok := range documented {
		if !ok {
			t.Errorf("package %s has no package comment", pkg)
		}
	}
}

func checkFunc(t *testing.T, s source, d *ast.FuncDecl) {
	// The guard must run in the test binaries of other packages, where it has no main.
	if d.Name.Name == "init" && d.Recv == nil && s.pkg != cloudGuard {
		t.Errorf("%s: no init: what must happen happens in main, in order", s.path)
	}
	from := s.fset.Position(d.Pos()).Line
	if d.Name.IsExported() && d.Doc == nil && d.Recv == nil && !strings.HasPrefix(s.pkg, "integration") {
		t.Errorf("%s:%d: %s is exported and has no comment", s.path, from, d.Name.Name)
	}
}

// checkVars allows what does not change: tables (see TestHouseTablesAreConstant), sentinel errors, compiled
// expressions, embedded files, interface assertions, and the linker's version.
func checkVars(t *testing.T, s source, d *ast.GenDecl) {
	for _, spec := range d.Specs {
		v := spec.(*ast.ValueSpec)
		for i, name := range v.Names {
			if name.Name == "_" || name.Name == "version" ||
				d.Doc != nil && strings.Contains(d.Doc.Text(), "go:embed") || embedded(d) {
				continue
			}
			if i < len(v.Values) && allowedValue(v.Values[i]) {
				continue
			}
			t.Errorf("%s:%d: package variable %s: state belongs to a value that New returns",
				s.path, s.fset.Position(name.Pos()).Line, name.Name)
		}
	}
}

func embedded(d *ast.GenDecl) bool {
	return d.Doc != nil &&
		slices.ContainsFunc(d.Doc.List, func(c *ast.Comment) bool { return strings.HasPrefix(c.Text, "//go:embed") })
}

func allowedValue(e ast.Expr) bool {
	if table, ok := e.(*ast.CompositeLit); ok {
		return len(table.Elts) > 0 // an empty one is there to be filled
	}
	if other, ok := e.(*ast.SelectorExpr); ok {
		return strings.HasPrefix(other.Sel.Name, "Err") // another package's sentinel
	}
	call, ok := e.(*ast.CallExpr)
	if !ok {
		return false
	}
	switch fmt.Sprint(name(call.Fun)) {
	case "errors.New", "fmt.Errorf", "regexp.MustCompile", "base64.RawURLEncoding.Strict":
		return true
	}
	return false
}

func name(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return name(e.X) + "." + e.Sel.Name
	}
	return ""
}

// TestHouseTablesAreConstant checks that no code assigns to a variable of its package or to a part of one.
func TestHouseTablesAreConstant(t *testing.T) {
	for _, s := range sources(t) {
		if s.test || s.pkg == testHarness {
			continue
		}
		ast.Inspect(s.file, func(n ast.Node) bool {
			for _, e := range written(n) {
				// The parser resolves local names. A name that it leaves open belongs to another file, or is an import.
				id, selected := rootOf(e)
				if id == nil || id.Name == "_" || selected && importsName(s, id.Name) {
					continue
				}
				if id.Obj == nil || s.file.Scope.Lookup(id.Name) == id.Obj {
					t.Errorf("%s: package variable %s is changed", s.fset.Position(e.Pos()), id.Name)
				}
			}
			return true
		})
	}
}

// written returns the expressions that a statement or a call of a built-in function changes.
func written(n ast.Node) []ast.Expr {
	switch n := n.(type) {
	case *ast.AssignStmt:
		if n.Tok != token.DEFINE {
			return n.Lhs
		}
	case *ast.IncDecStmt:
		return []ast.Expr{n.X}
	case *ast.CallExpr:
		if f := name(n.Fun); (f == "delete" || f == "clear" || f == "copy") && len(n.Args) > 0 {
			return n.Args[:1]
		}
	}
	return nil
}

// rootOf returns the a of a.b[c].d, and whether a field or name is selected on the way.
func rootOf(e ast.Expr) (id *ast.Ident, selected bool) {
	for {
		switch x := e.(type) {
		case *ast.Ident:
			return x, selected
		case *ast.SelectorExpr:
			e, selected = x.X, true
		case *ast.IndexExpr:
			e = x.X
		default:
			return nil, false
		}
	}
}

func importsName(s source, pkg string) bool {
	return slices.ContainsFunc(s.file.Imports, func(i *ast.ImportSpec) bool {
		return i.Name.String() == pkg || filepath.Base(strings.Trim(i.Path.Value, `"`)) == pkg
	})
}

// TestHouseFormats: every sample and test that docs/dev/FORMATS.md names is there.
func TestHouseFormats(t *testing.T) {
	page, err := os.ReadFile("docs/dev/FORMATS.md")
	if err != nil {
		t.Fatal(err)
	}
	tests := map[string]bool{}
	for _, s := range sources(t) {
		for _, d := range s.file.Decls {
			if f, ok := d.(*ast.FuncDecl); ok && s.test {
				tests[f.Name.Name] = true
			}
		}
	}
	samples := regexp.MustCompile("`([a-z0-9/]+/testdata/[^`]+)`").FindAllSubmatch(page, -1)
	named := regexp.MustCompile(`\b(Test|Fuzz)[A-Z]\w+`).FindAllString(string(page), -1)
	if len(samples) < 20 || len(named) < 20 {
		t.Fatalf("found only %d samples and %d tests", len(samples), len(named))
	}
	for _, m := range samples {
		if _, err := os.Stat(string(m[1])); err != nil {
			t.Errorf("docs/dev/FORMATS.md: %v", err)
		}
	}
	for _, name := range named {
		if !tests[name] {
			t.Errorf("docs/dev/FORMATS.md names %s, and there is no such test", name)
		}
	}
}

// lowLayers says what the packages of each low folder may import, beside their own folder and lowest. A row of house
// cannot widen it.
var lowLayers = map[string][]string{
	"internal/parse":     {"internal/keys/fips", "internal/telemetry/redact"},
	"internal/telemetry": {"internal/peercred", "internal/errtext"},
	"internal/keys":      {"internal/parse", "api", "attestor"},
}

var lowest = []string{
	"identity", "internal/retry", "internal/task", "internal/durable", "internal/prose", "internal/shellword",
}

func under(pkg string, folders ...string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return strings.HasPrefix(pkg+"/", folder+"/") })
}

func TestHouseFoldersAreLayers(t *testing.T) {
	for _, s := range sources(t) {
		if s.test {
			continue
		}
		// internal/simulated holds the hooks by which the simulation replaces a member's network and databases.
		shared := under(s.pkg, "internal") && !under(s.pkg, "internal/testing", "internal/simulated")
		for _, imp := range imports(s) {
			if shared && under(imp, "cmd", "member", "server", "agent", "workloadapi", "controller", "store") {
				t.Errorf("%s imports %s: it belongs under that area, or under cmd/internal", s.path, imp)
			}
			for folder, allowed := range lowLayers {
				if under(s.pkg, folder) && !under(imp, slices.Concat(allowed, lowest, []string{folder})...) {
					t.Errorf("%s imports %s, which is above %s", s.path, imp, folder)
				}
			}
		}
	}
}

func TestHouseProgramsLinkNoTestCode(t *testing.T) {
	for _, program := range []string{"cmd/countersign", "cmd/countersign-agent"} {
		visitLinked(t, program, func(pkg, via string) {
			if under(pkg, "internal/testing", "integration") {
				t.Errorf("test code is linked: %s", via)
			}
		})
	}
}

func TestHouseOldTextsAreGuarded(t *testing.T) {
	const list = "internal/testing/oldtext"
	var promised []string
	used := map[string]bool{}
	for _, s := range sources(t) {
		ast.Inspect(s.file, func(n ast.Node) bool {
			if d, ok := n.(*ast.GenDecl); ok && d.Tok == token.VAR && s.pkg == list && !s.test {
				for _, spec := range d.Specs {
					promised = append(promised, spec.(*ast.ValueSpec).Names[0].Name)
				}
			}
			if e, ok := n.(*ast.SelectorExpr); ok && s.test {
				used[name(e)] = true
			}
			return true
		})
	}
	if len(promised) == 0 {
		t.Fatalf("found no texts in %s", list)
	}
	for _, text := range promised {
		if !used["oldtext."+text+".Check"] && !used["oldtext."+text+".Then"] {
			t.Errorf("no test checks a message against oldtext.%s: add one beside the code that produces it", text)
		}
	}
}
