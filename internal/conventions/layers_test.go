package conventions

// A rule forbids some imports. Our packages are named by their directories, and others by their import paths.
type rule struct {
	name     string
	reason   string
	forbids  func(from, to string) bool
	inTests  bool     // the rule also binds test code, but an external test may import any package of ours
	external bool     // with inTests, the rule binds external tests too
	linkedBy []string // if set, the rule binds these packages and all that they link
	planted  []string // violations that the rule must find, each as "importer imported"
}

var rules = []rule{
	{
		name:    "directories are ordered",
		reason:  "a feature can then be read in its own directory, with only those below it",
		forbids: func(from, to string) bool { return isOurs(to) && depthOf(to) < depthOf(from) },
		planted: []string{"secrets/secretcopy mesh", "api/errcode attestor", "identity/epoch internal/durable"},
	},
	{
		name:   "plumbing knows no feature",
		reason: "code that knows a feature belongs in that feature's directory",
		forbids: func(from, to string) bool { // package identity has the kinds of errors
			return under(from, "internal") && isOurs(to) && !under(to, "internal") && to != "identity"
		},
		planted: []string{"internal/parse/input identity/revocation", "internal/keys/vault api"},
	},
	{
		name:    "imports go down",
		reason:  "a layer can then be understood and tested without those above it",
		forbids: func(from, to string) bool { return layerOf(to) > layerOf(from) },
		planted: []string{
			"internal/parse/input api", "internal/telemetry/metrics secrets/secret", "server/calls/authn store",
			"server/identities/issuance server/member", "server/member cmd/internal/cli", "mesh/inject mesh/proxy",
		},
	},
	{
		name:   "services do not import each other",
		reason: "a service that could reach into another one would bypass its authorization and its audit records",
		forbids: func(from, to string) bool {
			embedsProxy := within(from, "sdk workloadapi/envoy") && within(to, "mesh/proxy")
			hooksServer := from == "server/member/simulated" && within(to, "server")
			bothServices := layerOf(from) == services && layerOf(to) == services
			return bothServices && areaOf(from) != areaOf(to) && !embedsProxy && !hooksServer
		},
		planted: []string{
			"server/admin/adminapi store", "server/secrets/vaultapi server/secrets", "cmd/console server",
			"workloadapi agent",
		},
	},
	{
		name:    "the directories of server are ordered",
		reason:  "a feature of a member can then be read in its own directory, with only those below it",
		forbids: breaksFeatureOrder,
		planted: []string{
			"server/checks server/access", "server/kube/owncluster server/identities/nodecerts",
			"server/admin/apply server", "server server/member/datadir",
		},
	},
	{
		name:    "the services are private to the wiring",
		reason:  "a part of server could otherwise change the state without authorization and without an audit record",
		forbids: func(from, to string) bool { return isPrivateToServer(to) && !inServer(from) },
		planted: []string{"server/member server/change/write", "server/secrets/vaultapi server/secrets/secretcache"},
	},
	{
		name:     "tests keep out of private packages",
		reason:   "a private package can then change without a look at distant tests",
		inTests:  true,
		external: true,
		forbids:  entersPrivatePackage,
		planted: []string{
			"integration/simulation server/change/write",
			"server/authority/migration server/authority/internal/chaintrial",
			"server/member/firststart server/member/internal/publish",
		},
	},
	{
		name:    "the groups of server are ordered",
		reason:  "a service is tested alone, so it declares an interface that server/wire.go connects",
		forbids: breaksServerOrder,
		planted: []string{
			"server/calls/rpc server/access", "server/access server/change/write",
			"server/change/write server/admin/adminapi", "server/identities/issuance server/authority",
			"server/identities/push server/secrets", "server/secrets/transit server",
			"server/identities/push server/identities/issuance", "server/authority server/authority/migration",
		},
	},
	{
		name:    "the core is self-contained",
		reason:  "what decides, signs, stores or encrypts must not depend on how a request arrived",
		forbids: leavesCore,
		planted: []string{
			"identity internal/text/prose", "raft identity", "raft secrets/secret", "store api", "ca attestor",
			"mesh/intention internal/network/resolve", "mesh/intention mesh", "internal/keys/vault ca/federation",
		},
	},
	{
		name:   "keys stay with their owners",
		reason: "few packages can then sign, decrypt or log in to a database, and the store sees only ciphertext",
		forbids: onlyFor(map[string]string{
			"store/seal":                            "server/cluster/backup server/member",
			"ca":                                    "server server/member",
			"ca/kmskey ca/upstream":                 "server/member",
			"internal/keys/hsm internal/keys/vault": "store/seal ca/kmskey ca/upstream server/member",
			"attestor/tpm":                          "server/member =cmd/internal/node cmd/internal/run/agent",

			"secrets/dblogin": "server server/member server/member/simulated =cmd/internal/admin",
			"secrets/secret secrets/transit": "server server/member server/secrets/vaultapi server/calls/authn " +
				"server/change/manifest store secrets workloadapi/secrets cmd " + checkParts,
		}),
		planted: []string{
			"store store/seal", "server/secrets store/seal", "controller ca", "ca/federation ca",
			"server/authority ca/kmskey", "ca internal/keys/hsm", "attestor attestor/tpm",
			"server/secrets/vaultapi secrets/dblogin", "audit secrets/secret",
		},
	},
	{
		name:   "a member's state is reached through its API",
		reason: "any other way to read or change the state would be neither authorized nor recorded",
		forbids: onlyFor(map[string]string{
			"store":                   "server/member",
			"server":                  "server/member server/member/simulated",
			"server/member/simulated": "server/member",
			"audit":                   "server server/member cmd/internal/auditwords =cmd/internal/admin",

			// Some commands work on a stopped member's files, and init wraps the backup key under the seal key.
			"raft":                  "store server/member =cmd/internal/admin",
			"server/cluster/backup": "server/member =cmd/internal/admin",
			"server/member": "=cmd/internal/admin =cmd/internal/admin/setup cmd/internal/run/dev " +
				"cmd/internal/run/controller",
		}),
		planted: []string{
			"cmd/internal/admin store", "cmd/internal/run/kms server/secrets/transit",
			"cmd/internal/cli server/member/simulated", "server/admin/adminapi raft",
			"cmd/console server/cluster/backup", "controller audit", "cmd/internal/admin/client server/member",
		},
	},
	{
		name:    "flags, settings and the controller stay at the top",
		reason:  "other code takes plain values, and builds without Kubernetes' client libraries",
		inTests: true,
		forbids: onlyFor(map[string]string{
			"config":     "cmd server/member integration config/importer " + checkParts,
			"controller": "server/member cmd/internal/run/controller",

			"github.com/spf13/cobra github.com/spf13/pflag": "=cmd/internal/admin =cmd/internal/node " +
				"cmd/internal/cli cmd/internal/clitest",
		}),
		planted: []string{
			"server config", "integration controller/v1alpha1", "cmd/internal/admin/client github.com/spf13/cobra",
		},
	},
	{
		name:    "profiles are not served",
		reason:  "net/http/pprof answers anybody on the default mux, so use internal/telemetry/diagnostics",
		inTests: true,
		forbids: anyOf("net/http/pprof"),
		planted: []string{"server/member net/http/pprof"},
	},
	{
		name:     "the agent links nothing of a member",
		reason:   "it runs on every node, and cannot do or keep in memory what it does not link",
		linkedBy: []string{"cmd/countersign-agent"},
		forbids:  func(_, to string) bool { return isOfMembers(to) },
		planted:  []string{"agent/internal/link attestor/kube", "internal/task ca", "cmd/internal/cli raft/disk"},
	},
	{
		name:     "the server links nothing of a pod's network",
		reason:   "it contains the agent only for countersign dev (docs/dev/BINARIES.md)",
		linkedBy: []string{"cmd/countersign"},
		forbids:  anyOf("mesh/capture mesh/gateway cmd/internal/run/proxy"),
		planted:  []string{"cmd/internal/run/agent mesh/capture"},
	},
	{
		name:     "the SDK and the proxy link only the data plane",
		reason:   "they become part of other people's programs, and read untrusted traffic",
		linkedBy: []string{"sdk", "mesh/proxy"},
		forbids: func(_, to string) bool {
			return isOfMembers(to) ||
				under(to, "agent", "workloadapi", "attestor", "config", "secrets", "mesh/capture", "mesh/inject")
		},
		planted: []string{"mesh/proxy/feed attestor", "api ca/federation"},
	},
	{
		name:     "programs link no test code",
		reason:   "fakes skip the checks that they stand in for",
		linkedBy: []string{"cmd/countersign", "cmd/countersign-agent"},
		forbids:  func(_, to string) bool { return isTestCode(to) },
		planted: []string{
			"server/member internal/testing/simnet", "cmd/internal/node integration", "store store/storetest",
		},
	},
}

// isOfMembers reports whether only a member or an admin needs a package.
func isOfMembers(pkg string) bool {
	return under(pkg, "server", "store", "raft", "ca", "audit", "controller", "cmd/console", "deploy", "attestor/kube",
		"internal/keys/vault", "internal/keys/hsm", "secrets/dblogin")
}

const core = "identity mesh/intention secrets/secret secrets/transit secrets/dblogin raft internal/keys attestor/tpm " +
	"=ca ca/kmskey ca/nameconstraint store store/seal store/seal/lostkey audit audit/anchor server/cluster/backup " +
	identityParts + " " + storeHelpers

func leavesCore(from, to string) bool {
	if !within(from, core) || !isOurs(to) {
		return false
	}
	plain := layerOf(to) == foundation && under(to, "internal") && !within(to, "internal/network")
	switch {
	case from == "identity":
		return true
	case within(from, "raft"): // its commands are opaque
		return !plain && !within(to, "raft")
	case from == "attestor/tpm": // it is a kind of node attestation
		return !plain && !within(to, "=identity =api api/node =attestor attestor/node internal/keys")
	}
	return !plain && !within(to, core)
}
