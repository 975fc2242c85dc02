package conventions

import (
	"strings"
)

// A rule forbids some imports. Our packages are named by their directories, and others by their import paths.
type rule struct {
	name     string
	reason   string
	forbids  func(from, to string) bool
	inTests  bool     // the rule also binds test code, but an external test may import any package of ours
	linkedBy []string // if set, the rule binds these packages and all that they link
	planted  []string // violations that the rule must find, each as "importer imported"
}

var rules = []rule{
	{
		name:    "imports go down",
		reason:  "a layer can then be understood and tested without those above it",
		forbids: func(from, to string) bool { return layerOf(to) > layerOf(from) },
		planted: []string{
			"internal/parse/input api", "internal/telemetry/metrics secret", "internal/authn store",
			"server/issuance member", "member cmd/internal/cli",
		},
	},
	{
		name:   "services do not import each other",
		reason: "a service that could reach into another one would bypass its authorization and its audit records",
		forbids: func(from, to string) bool {
			embedsProxy := within(from, "sdk workloadapi/envoy") && within(to, "proxy")
			hooksServer := from == "internal/simulated" && within(to, "server")
			bothServices := layerOf(from) == services && layerOf(to) == services
			return bothServices && areaOf(from) != areaOf(to) && !embedsProxy && !hooksServer
		},
		planted: []string{"server/operator store", "vaultapi server/secrets", "console server", "workloadapi agent"},
	},
	{
		name:    "the groups of server are ordered",
		reason:  "a service is tested alone, so it declares an interface that server/wire.go connects",
		forbids: breaksServerOrder,
		planted: []string{
			"server/rpc server/access", "server/access server/internal/write", "server/internal/write server/operator",
			"server/issuance server/authority", "server/push server/secrets", "server/transit server",
		},
	},
	{
		name:    "the core is self-contained",
		reason:  "what decides, signs, stores or encrypts must not depend on how a request arrived",
		forbids: leavesCore,
		planted: []string{
			"identity internal/text/prose", "raft identity", "raft secret", "store api", "ca attestor",
			"intention internal/network/resolve", "internal/keys/vault federation",
		},
	},
	{
		name:   "keys stay with their owners",
		reason: "few packages can then sign, decrypt or log in to a database, and the store sees only ciphertext",
		forbids: onlyFor(map[string]string{
			"seal":                                  "backup member",
			"ca":                                    "server member",
			"ca/kmskey ca/upstream":                 "member",
			"internal/keys/hsm internal/keys/vault": "seal ca/kmskey ca/upstream member",
			"internal/keys/tpm":                     "member cmd/internal/node cmd/internal/run/agent",

			"internal/secrets/dblogin": "server member internal/simulated =cmd/internal/admin",
			"secret": "server store member vaultapi workloadapi/secrets cmd " +
				"internal/authn internal/checks internal/manifest internal/secrets",
		}),
		planted: []string{
			"store seal", "server/secrets seal", "controller ca", "server/authority ca/kmskey", "ca internal/keys/hsm",
			"attestor internal/keys/tpm", "vaultapi internal/secrets/dblogin", "audit secret",
		},
	},
	{
		name:   "a member's state is reached through its API",
		reason: "any other way to read or change the state would be neither authorized nor recorded",
		forbids: onlyFor(map[string]string{
			"store":               "member",
			"server":              "member =internal/simulated",
			"=internal/simulated": "member",
			"raft":                "store member =cmd/internal/admin", // some commands work on a stopped member's files
			"backup":              "member =cmd/internal/admin",
			"audit":               "server member internal/text/auditwords =cmd/internal/admin",
			"member": "=cmd/internal/admin cmd/internal/run/dev cmd/internal/run/controller " +
				"=cmd/internal/admin/setup", // init wraps the backup key under the seal key
		}),
		planted: []string{
			"cmd/internal/admin store", "cmd/internal/run/kms server/transit", "cmd/internal/cli internal/simulated",
			"server/operator raft", "console backup", "controller audit", "cmd/internal/admin/client member",
		},
	},
	{
		name:    "flags, settings and the controller stay at the top",
		reason:  "other code takes plain values, and builds without Kubernetes' client libraries",
		inTests: true,
		forbids: onlyFor(map[string]string{
			"config":     "cmd member integration internal/checks internal/importer",
			"controller": "member cmd/internal/run/controller",

			"github.com/spf13/cobra github.com/spf13/pflag": "=cmd/internal/admin cmd/internal/node " +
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
		planted: []string{"member net/http/pprof"},
	},
	{
		name:     "the agent links nothing of a member",
		reason:   "it runs on every node, and cannot do or keep in memory what it does not link",
		linkedBy: []string{"cmd/countersign-agent"},
		forbids:  anyOf(ofMembers),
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
		linkedBy: []string{"sdk", "proxy"},
		forbids:  anyOf(ofMembers + " agent workloadapi attestor config secret mesh/capture mesh/inject"),
		planted:  []string{"proxy/feed attestor", "api federation"},
	},
	{
		name:     "programs link no test code",
		reason:   "fakes skip the checks that they stand in for",
		linkedBy: []string{"cmd/countersign", "cmd/countersign-agent"},
		forbids:  func(_, to string) bool { return isTestCode(to) },
		planted:  []string{"member internal/testing/simnet", "cmd/internal/node integration", "store store/storetest"},
	},
}

const ofMembers = "member server store raft ca seal audit backup federation controller console vaultapi deploy " +
	"attestor/kube internal/keys/vault internal/keys/hsm internal/secrets/dblogin internal/checks/kubesettings"

const core = "identity intention secret =ca seal audit backup store raft internal/secrets/dblogin " +
	"internal/keys internal/state internal/authn/origin =internal/revocation"

func leavesCore(from, to string) bool {
	if !within(from, core) || !isOurs(to) || areaOf(from) == areaOf(to) {
		return false
	}
	basic := layerOf(to) == foundation && !within(to, "internal/network")
	switch {
	case from == "identity":
		return true
	case within(from, "raft"): // its commands are opaque
		return !basic || to == "identity"
	case from == "internal/keys/tpm": // it is a kind of node attestation
		return !basic && !within(to, "api attestor")
	}
	return !basic && !within(to, core)
}

// The groups of the packages under server/, from the bottom.
const (
	serverCalls = iota
	serverSupport
	serverChanges
	serverServices
	serverCompound
	serverWiring
)

func serverGroup(pkg string) int {
	name := strings.TrimPrefix(strings.TrimPrefix(pkg, "server/"), "internal/")
	switch {
	case within(name, "rpc mtls peers rollcall crosscert"):
		return serverCalls
	case within(name, "access clock usage holders copies worked refused checkup checks logsearch nodenames nodecerts"),
		within(name, "dependencies distinct rootban entrydigest defaultid"):
		return serverSupport
	case within(name, "view effects write gather census losses joined"):
		return serverChanges
	case within(name, "secrets databases transit accounts apply insight inuse kubedrift"):
		return serverCompound
	case name == "server":
		return serverWiring
	}
	return serverServices
}

func breaksServerOrder(from, to string) bool {
	if !inServer(from) || !inServer(to) || under(to, from) {
		return false
	}
	if serverGroup(from) == serverServices {
		return serverGroup(to) >= serverServices
	}
	return serverGroup(to) > serverGroup(from)
}
