package conventions

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

type feature struct{ name, purpose string }

// serverFeatures lists the directories of server/, from the top. Each imports only from those after it. Package server
// itself connects the services, so it comes after member and before all others.
var serverFeatures = []feature{
	{"server/member", "starting a member, its data directory and its ports"},
	{"server/admin", "the calls of admins, their logins and their scopes"},
	{"server/secrets", "secrets, transit keys, database logins, and the API for Vault's clients"},
	{"server/mesh", "intentions, and the directory of the mesh's addresses"},
	{"server/identities", "deciding who gets an SVID, telling agents of changes, and revoking"},
	{"server/kube", "the members' own Kubernetes cluster, and the joined ones"},
	{"server/change", "the one path of a change to a record, and its effects"},
	{"server/authority", "the signing authorities, their rotation, and the conditions for each step"},
	{"server/cluster", "the list of members, their clocks, and the format and key of backups"},
	{"server/audit", "anchoring, searching and exporting the audit log"},
	{"server/access", "the role that a call needs"},
	{"server/checks", "the findings of `countersign check`, and the memory of what worked and failed"},
	{"server/calls", "bringing a call to its handler, to another member, or to the state"},
}

func breaksFeatureOrder(from, to string) bool {
	if !under(from, "server") || !under(to, "server") {
		return false
	}
	if to == "server" {
		return !under(from, "server/member")
	}
	if from == "server" {
		return under(to, "server/member")
	}
	return featureOf(to) < featureOf(from)
}

// featureOf returns the position in serverFeatures of the directory that a package lies under, or -1.
func featureOf(pkg string) int {
	return slices.IndexFunc(serverFeatures, func(f feature) bool { return under(pkg, f.name) })
}

// The groups of the packages under server/, from the bottom. They cut across the directories: a directory says what a
// package is about, and its group how much it may know.
const (
	serverCalls = iota
	serverSupport
	serverChanges
	serverServices
	serverCompound
	serverWiring
)

// serverGroups lists single packages, without the prefix "server/". Any other package is in the group serverServices.
var serverGroups = map[int]string{
	serverCalls: "authority/crosscert calls/mtls calls/peers calls/rpc calls/skipmembers calls/state",
	serverSupport: "access audit/logsearch audit/nodenames authority/keyreuse authority/livesvids " +
		"authority/rollout authority/rootban change/defaultid checks checks/dependencies checks/failures " +
		"checks/recentuse cluster/clock identities/entrydigest identities/nodecerts secrets/secretcache",
	serverChanges: "authority/presence change/aggregate change/effects change/view change/write " +
		"cluster/dataloss kube/kubejoin",
	serverCompound: "admin/apply admin/impact admin/search identities/acmeaccounts kube/kubedrift secrets " +
		"secrets/databases secrets/transit",
}

func serverGroup(pkg string) int {
	if pkg == "server" {
		return serverWiring
	}
	for group, list := range serverGroups {
		if listsServerPackage(list, pkg) {
			return group
		}
	}
	return serverServices
}

func listsServerPackage(list, pkg string) bool {
	return slices.Contains(strings.Fields(list), strings.TrimPrefix(pkg, "server/"))
}

func breaksServerOrder(from, to string) bool {
	if !inServer(from) || !inServer(to) || under(to, from+"/internal") {
		return false
	}
	if serverGroup(from) == serverServices {
		return serverGroup(to) >= serverServices
	}
	return serverGroup(to) > serverGroup(from)
}

// sharedByServer lists the packages of the service server that server/member and tests elsewhere may import.
const sharedByServer = "authority calls/mtls calls/peers calls/rpc checks cluster/clock cluster/membership " +
	"identities/federations identities/issuance kube/owncluster secrets secrets/databases"

func isPrivateToServer(pkg string) bool {
	return inServer(pkg) && pkg != "server" && !isTestCode(pkg) && !listsServerPackage(sharedByServer, pkg)
}

// entersPrivatePackage is stricter than the compiler, which opens a package's internal/ to its whole directory.
func entersPrivatePackage(from, to string) bool {
	owner, _, isInternal := strings.Cut(to, "/internal/")
	switch {
	case !isInternal || !under(to, "server"):
		return isPrivateToServer(to) && !under(from, "server")
	case inServer(owner):
		return from != owner && !under(from, owner+"/internal")
	}
	return !within(from, owner)
}

func TestServerDirectories(t *testing.T) {
	entries, err := os.ReadDir("server")
	if err != nil {
		t.Fatalf("cannot list server: %v", err)
	}
	for _, entry := range entries {
		name := "server/" + entry.Name()
		if entry.IsDir() && featureOf(name) < 0 && !isTestCode(name) && entry.Name() != "testdata" {
			t.Errorf("move %s below the directory of its feature: see docs/dev/ARCHITECTURE.md", name)
		}
	}

	lists := []string{sharedByServer}
	for _, list := range serverGroups {
		lists = append(lists, list)
	}
	for name := range strings.FieldsSeq(strings.Join(lists, " ")) {
		if !exists("server/" + name) {
			t.Errorf("the rules list server/%s, which does not exist", name)
		}
	}

	page, err := os.ReadFile("docs/dev/ARCHITECTURE.md")
	if err != nil {
		t.Fatalf("cannot read the page that lists the directories: %v", err)
	}
	for _, f := range serverFeatures {
		if row := fmt.Sprintf("| `%s` | %s |", f.name, f.purpose); !strings.Contains(string(page), row) {
			t.Errorf("docs/dev/ARCHITECTURE.md lacks a row that begins with: %s", row)
		}
	}
}
