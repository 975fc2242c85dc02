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

// directories lists all that the root and internal/ may contain. The list is short enough to learn, so put a new
// package below the directory that owns its subject.
var directories = map[string]struct {
	layer   layer
	purpose string
}{
	"cmd":         {programs, "the two programs: their flags, their output, and the work behind each command"},
	"member":      {wiring, "a member's start, data directory and ports; it connects the services"},
	"agent":       {services, "the node agent: its attestation, its link to a member, and its cache of SVIDs"},
	"console":     {services, "the web pages over the admin API"},
	"controller":  {services, "the Kubernetes custom resources and their reconcilers"},
	"proxy":       {services, "the data plane beside an unmodified program"},
	"sdk":         {services, "the Go library for programs that need no proxy"},
	"server":      {services, "the gRPC services of a member"},
	"store":       {services, "the replicated state: records, commands and snapshots"},
	"vaultapi":    {services, "the API for Vault's clients"},
	"workloadapi": {services, "delivery to workloads: the Workload API, CSI, Envoy and files"},
	"api":         {libraries, "the protobuf files, generated code, and conversions"},
	"attestor":    {libraries, "collecting and verifying evidence about processes, pods and nodes"},
	"audit":       {libraries, "the hash-chained audit log"},
	"backup":      {libraries, "the backup file, and S3 buckets"},
	"ca":          {libraries, "signing and linting SVIDs, external keys, and upstream authorities"},
	"config":      {libraries, "the settings files of both programs"},
	"deploy":      {libraries, "the Helm chart, images, packages and dashboards"},
	"federation":  {libraries, "exchanging bundles with other trust domains"},
	"intention":   {libraries, "deciding whether one service may call another"},
	"mesh":        {libraries, "putting the proxy into pods: injection, capture, look-ups and the gateway"},
	"raft":        {libraries, "replicating a log of opaque commands"},
	"seal":        {libraries, "encryption at rest"},
	"secret":      {libraries, "the names, policies and encryption of secrets"},
	"identity":    {foundation, "the values that all layers share, such as entries, selectors and bundles"},
	"docs":        {unlinked, "the manual, and the design pages in docs/dev"},
	"examples":    {unlinked, "the programs and manifests that the manual links to"},
	"integration": {unlinked, "tests of real processes, the simulation, benchmarks and the demo"},
	"internal":    {unlinked, "what several areas share, grouped by subject"},

	"internal/simulated":   {services, "the hooks by which the simulation replaces networks and clocks"},
	"internal/authn":       {libraries, "whether a credential still counts, and what lies within a scope"},
	"internal/checks":      {libraries, "checks, findings and warnings that commands and members share"},
	"internal/importer":    {libraries, "translating the configuration of other products"},
	"internal/keys":        {libraries, "HSMs, TPMs, Vault, FIPS mode, and comparing roots"},
	"internal/manifest":    {libraries, "the files of export and apply"},
	"internal/mesh":        {libraries, "what the parts of the mesh share"},
	"internal/protocol":    {libraries, "what both ends of a call agree on, such as error codes"},
	"internal/revocation":  {libraries, "what a revocation covers, and which keys are distrusted"},
	"internal/secrets":     {libraries, "database drivers, copies of secrets, and templates"},
	"internal/state":       {libraries, "transactions, feature levels, epochs and indexes"},
	"internal/durable":     {foundation, "private files that survive a crash"},
	"internal/footprint":   {foundation, "the settings of the garbage collector"},
	"internal/network":     {foundation, "sockets, name resolution, and failover between members"},
	"internal/parse":       {foundation, "readers of the files and values that people write"},
	"internal/task":        {foundation, "background work, retries, probes of dependencies, and idle timeouts"},
	"internal/telemetry":   {foundation, "metrics, traces, health, logs and diagnostics"},
	"internal/text":        {foundation, "the wording of messages for people"},
	"internal/version":     {foundation, "the number of this release"},
	"internal/compat":      {unlinked, "the comparison with the last release"},
	"internal/conventions": {unlinked, "the tests of the layout and of the code's conventions"},
	"internal/testing":     {unlinked, "fakes and fixtures that several areas use"},
}

// areaOf returns the entry of directories that a package lies under.
func areaOf(pkg string) string {
	parts := strings.Split(pkg, "/")
	if parts[0] == "internal" && len(parts) > 1 {
		return "internal/" + parts[1]
	}
	return parts[0]
}

func layerOf(pkg string) layer {
	switch {
	case isTestCode(pkg):
		return unlinked
	case within(pkg, "internal/text/auditwords internal/text/reasontext"): // they word the records of libraries
		return libraries
	case pkg == "internal/simulated/hostclock": // unlike its parent, it knows no service
		return foundation
	}
	return directories[areaOf(pkg)].layer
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
			_, listed := directories[name]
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
	for name, directory := range directories {
		if _, err := os.Stat(name); err != nil {
			t.Errorf("a listed directory is missing: %v", err)
		}
		row := fmt.Sprintf("| `%s` | %s |", name, directory.purpose)
		if !strings.Contains(string(page), row) {
			t.Errorf("docs/dev/ARCHITECTURE.md lacks the row %s", row)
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
