package conventions

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

type layer int

// The layers, from the bottom.
const (
	foundation layer = iota
	libraries
	services
	wiring
	programs
	unlinked // no program contains it
)

type directory struct {
	name    string
	layer   layer
	purpose string
}

// topLevel lists all that the root may contain, from the top. A directory imports only from those after it. The list is
// short enough to learn, so put a new package below the directory that owns its subject.
var topLevel = []directory{
	{"docs", unlinked, "the manual, and the design pages in docs/dev"},
	{"examples", unlinked, "the programs and manifests that the manual links to"},
	{"integration", unlinked, "tests of real processes, the simulation, benchmarks and the demo"},
	{"cmd", programs, "the two programs: their flags, their output, the work behind each command, and the web console"},
	{"server", services, "a member: its start and data directory, its gRPC services, the API for Vault, and backups"},
	{"sdk", services, "the Go library for programs that need no proxy"},
	{"workloadapi", services, "delivery to workloads: the Workload API, CSI, Envoy and files"},
	{"agent", services, "the node agent: its attestation, its link to a member, and its cache of SVIDs"},
	{"controller", services, "the Kubernetes custom resources and their reconcilers"},
	{"deploy", libraries, "the Helm chart, images, packages and dashboards"},
	{"ca", libraries, "signing and linting SVIDs, external keys, upstream authorities, and federation"},
	{"store", services, "the replicated state, with its indexes, its feature levels and its encryption at rest"},
	{"mesh", libraries, "intentions, the proxy that enforces them, and putting that proxy into pods"},
	{"attestor", libraries, "collecting and verifying evidence about processes, pods and nodes"},
	{"raft", libraries, "replicating a log of opaque commands"},
	{"audit", libraries, "the hash-chained audit log"},
	{"api", libraries, "the protobuf files, generated code, and what else both ends of a call agree on"},
	{"secrets", libraries, "secrets and their policies, transit keys, database logins, and templates"},
	{"config", libraries, "the settings files of both programs, and translating those of other products"},
	{"internal", unlinked, "plumbing that knows no feature"},
	{"identity", foundation, "the values that all layers share, such as entries, bundles and revocations"},
}

// plumbing lists all that internal/ may contain.
var plumbing = []directory{
	{"internal/durable", foundation, "private files that survive a crash"},
	{"internal/footprint", foundation, "the settings of the garbage collector"},
	{"internal/keys", libraries, "key files, FIPS mode, and clients for HSMs and Vault"},
	{"internal/network", foundation, "sockets, name resolution, and failover between servers"},
	{"internal/parse", foundation, "readers of the files and values that people write"},
	{"internal/task", foundation, "background work, retries, probes of dependencies, and idle timeouts"},
	{"internal/telemetry", foundation, "metrics, traces, health, logs and diagnostics"},
	{"internal/text", foundation, "the wording of messages for people"},
	{"internal/times", foundation, "the earlier and the later of two times"},
	{"internal/version", foundation, "the number of this release"},
	{"internal/compat", unlinked, "the comparison with the last release"},
	{"internal/conventions", unlinked, "the tests of the layout and of the code's conventions"},
	{"internal/testing", unlinked, "stand-ins for other programs, and fixtures that know no feature"},
}

// parts lists the directories that the rules treat separately from the one that they lie in. For example, the rules for
// "store" do not cover "store/seal". Each part has its own layer.
var parts = map[layer]string{
	wiring:   "server/member",
	services: "cmd/console mesh/proxy server/member/simulated server/secrets/vaultapi",
	libraries: ofCommandsToo + " " + storeHelpers + " audit/anchor ca/federation cmd/internal/auditwords " +
		"config/importer config/spireparent mesh/intention secrets/secret secrets/transit server/calls/authn " +
		"server/cluster/backup store/seal store/seal/lostkey ca/nameconstraint cmd/internal/secretlist " +
		identityParts,
	foundation: "agent/hostclock api/pubkeys server/member/firststart",
}

// Commands use these parts of server too, to read files and to check a machine without a running member.
const ofCommandsToo = "server/change/manifest server/mesh/simulate " + checkParts

const checkParts = "server/checks/finding server/checks/kubesettings server/checks/memberfiles server/checks/place"

const identityParts = "identity/epoch identity/origin identity/revocation identity/rootcert identity/selfreport"

// Services use these parts of store, although they reach the state itself only through interfaces.
const storeHelpers = "store/bundlesize store/featurelevel store/idindex store/orphaned store/overlap store/pages " +
	"store/sortedset store/txn"

// areas has the layer of every listed directory and part.
var areas = func() map[string]layer {
	all := map[string]layer{}
	for _, d := range slices.Concat(topLevel, plumbing) {
		all[d.name] = d.layer
	}
	for l, names := range parts {
		for name := range strings.FieldsSeq(names) {
			all[name] = l
		}
	}
	return all
}()

// areaOf returns the nearest listed directory or part that a package lies under, or "" if the package is not ours.
func areaOf(pkg string) string {
	for ; pkg != "."; pkg = path.Dir(pkg) {
		if _, listed := areas[pkg]; listed {
			return pkg
		}
	}
	return ""
}

func layerOf(pkg string) layer {
	if isTestCode(pkg) {
		return unlinked
	}
	return areas[areaOf(pkg)]
}

// depthOf returns the position in topLevel of the directory that a package lies under, or -1.
func depthOf(pkg string) int {
	return slices.IndexFunc(topLevel, func(d directory) bool { return under(pkg, d.name) })
}

// strays returns the directories of the root and of internal/ that are not listed, and any Go files beside them.
func strays(t *testing.T, tree fs.FS) (found []string) {
	for _, parent := range []string{".", "internal"} {
		entries, err := fs.ReadDir(tree, parent)
		if err != nil {
			t.Fatalf("cannot list %s: %v", parent, err)
		}
		for _, entry := range entries {
			name := path.Join(parent, entry.Name())
			_, listed := areas[name]
			allowed := listed || name == "bin" || strings.HasPrefix(name, ".")
			if !allowed && (entry.IsDir() || path.Ext(name) == ".go") {
				found = append(found, name)
			}
		}
	}
	return found
}

func TestTopLevelDirectories(t *testing.T) {
	for _, name := range strays(t, os.DirFS(".")) {
		t.Errorf("move %s below the directory that owns its subject: see docs/dev/ARCHITECTURE.md", name)
	}
	page, err := os.ReadFile("docs/dev/ARCHITECTURE.md")
	if err != nil {
		t.Fatalf("cannot read the page that lists the directories: %v", err)
	}
	for name := range areas {
		if _, err := os.Stat(name); err != nil {
			t.Errorf("a listed directory is missing: %v", err)
		}
	}
	for _, table := range [][]directory{topLevel, plumbing} {
		var rows strings.Builder
		for _, d := range table {
			fmt.Fprintf(&rows, "| `%s` | %s |\n", d.name, d.purpose)
		}
		if !strings.Contains(string(page), rows.String()) {
			t.Errorf("docs/dev/ARCHITECTURE.md lacks these rows, in this order:\n%s", &rows)
		}
	}
}

func TestStrayDirectoriesAreFound(t *testing.T) {
	tree := fstest.MapFS{
		"a_test.go": {}, "notes/a.go": {}, "internal/notes/a.go": {},
		"README.md": {}, "bin/countersign": {}, ".ci/run": {}, "internal/text/notes/a.go": {},
	}
	want := []string{"a_test.go", "notes", "internal/notes"}
	if got := strays(t, tree); !slices.Equal(got, want) {
		t.Errorf("strays = %q, want %q", got, want)
	}
}
