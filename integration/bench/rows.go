package main

import (
	"fmt"
	"slices"
	"strings"
)

// row is one measurement. The bar is what it must meet and the moonshot is its goal; only the terminal shows those.
type row struct {
	key, what, bar, moonshot string
}

// table returns every row. page.md.tmpl publishes those that help to choose or size the product.
//
// The bars that refer to SPIRE are in signatures, which carry over between machines. It needs about 8.5 sig per
// X.509-SVID in a batch, 17.5 in a single call, 13.5 per JWT-SVID and 16 per cached fetch. The bars are 3.5, 3, 2.5 and
// 4 times less.
func table() []*row {
	return []*row{
		{"x509-batch", "Member CPU per X.509-SVID, in batches of 50", "2.4 sig", "1.7 sig"},
		{allocationsKey, "Member allocations per X.509-SVID, in batches of 50", fmt.Sprint(allocationsBar), ""},
		{"x509-single", "Member CPU per X.509-SVID, in single calls", "5.8 sig", "3.5 sig"},
		{"jwt", "Member CPU per JWT-SVID", "5.4 sig", "2.7 sig"},
		{"new-token", "Extra CPU for a pod token that the member has not seen", "2 verifications", "1.5"},
		{providerKey, "Member CPU for a new token of an identity provider", "1.25 times a pod's", "1.0"},
		{"flat", "Growth of costs from 1,000 to 100,000 entries", "within 20 %", "within 5 %"},
		{"acme", "ACME orders with http-01, by 16 clients at one member", "2 times smallstep's rate", ""},
		{"acme-memory", "Peak memory of a member over many ACME orders", "within 20 %", ""},

		{"entry-created", "From a new entry to the SVID on an open stream", "p50 20 ms, p99 100 ms", "p50 5 ms"},
		{"entry-deleted", "From a deleted entry to the update on an open stream", "p50 20 ms, p99 100 ms", "p50 5 ms"},
		{"first-svid", "A new pod's first SVID", "p50 10 ms, p99 50 ms", "p50 4 ms"},
		{"agent-start", "Starting an agent with 5,000 identities", "2.5 s", "1 s"},
		{devStartKey, "From starting `countersign dev` with a file to its command", "1 s", ""},
		{"cached-x509", "Fetching a cached X.509-SVID", "p50 0.4 ms, 4 sig", "2 sig"},
		{"cached-jwt", "Fetching a cached JWT-SVID", "", ""},
		{socketConnectKey, "Connecting, and fetching a cached X.509-SVID", "", "7.8 sig"},
		{socketProcessKey, "A new process's first X.509-SVID", "", ""},
		{socketAudienceKey, "Fetching a JWT-SVID for a new audience, 16 at a time", "", "13 sig"},
		{socketValidateKey, "Validating a JWT-SVID", "", ""},
		{socketSecretKey, "Reading a secret through the agent", "", ""},

		{nodesRestKey, "100 agents and 10,000 entries at rest", "", ""},
		{nodesChangeKey, "From a new entry to its SVID at all 100 agents", "", ""},
		{nodesRestartKey, "From a restart of all servers until a new entry is at all 100 agents", "", ""},

		{"member-memory", "Member at rest", "18 MiB", "9 MiB"},
		{"member-peak", "Member at its peak while issuing", "128 MiB resident", "64 MiB"},
		{"agent-memory", "Agent, by number of identities", "12 MiB with 1", "6 MiB"},
		{"binaries", "Size of the programs for amd64, without cloud tags", "", ""},

		{"commits", "Raft commits with 64 writers", "2,000/s", ""},
		{"apply", "Applying files with 10,000 records", "10 s, no write if unchanged", "2 s"},
		{"scopes", "A remote operator's changes, without scopes and in one of 1,000", "within 20 %", ""},
		{"failover-write", "From killing the leader to the next committed write", "2.5 s", "0.5 s"},
		{"failover-issue", "Issuance on the other members during that failover", "0 failed", "0"},
		{"taint", "Replacing 5,000 SVIDs on one agent after a key compromise", "60 s", "10 s"},
		{revokeFleetKey, "From a revocation to its being in force at each of 5,000 agents", "p99 1 s", ""},
		{
			revokeOutdatedKey, "From a revocation to a proxy's refusal, when its agent's member has just failed",
			"cut off: 5 s; hung: 13 s", "",
		},
		{"fleet", "Members' CPU per renewal, with 5,000 agents of 2 workloads", "12 sig, no identity lost", ""},
		{"fleet-memory", "Memory of one member with that fleet", "150 MiB", ""},
		{
			"fleet-back", "Return of those 5,000 agents after an outage",
			"15 s; 3 ms of CPU each; members stay ready", "10 s",
		},
		{
			fleetPeakKey, "Peak memory of one member with 100,000 workloads, through a rolling restart and a taint",
			"500 MiB; no audit write over 1 s", "",
		},

		{kubeInstallKey, "From installing the chart to the first pod's SVID", "30 s", "10 s"},
		{kubePodsKey, "First SVID when 200 pods start at once", "p99 250 ms more than without", "p99 50 ms"},
		{resourcesKey, "Reconciling 10,000 WorkloadIdentities", "0.25 times the API server; 1 s", "100 ms"},

		{"proxy-connection", "CPU per new connection with X25519", "1.1 times HAProxy", "0.7"},
		{"proxy-gib", "CPU per GiB", "1.1 times HAProxy", "0.7"},
		{"proxy-round-trip", "CPU per round trip", "1.1 times HAProxy", "0.7"},
		{"proxy-http", "CPU per HTTP request under a path rule", "2 times HAProxy", "1.0"},
		{"proxy-grpc", "CPU per gRPC call under a path rule", "2 times HAProxy", "1.0"},
		{"proxy-memory", "Memory with 100, 1,000 and about 10,000 connections", "linear within 20 %", ""},
		{"intention-cut", "From a new deny rule to the reset of an open connection", "p99 50 ms", "p50 5 ms"},
		{revokeDecideKey, "Time that 10,000 revocations add to the proxy's decision of a request", "10 %", ""},

		{"envoy-connection-pq", "CPU per new connection with X25519MLKEM768, beside Envoy", "0.5 times Envoy", ""},
		{"envoy-connection", "CPU per new connection with X25519, beside Envoy", "0.5 times Envoy", ""},
		{"envoy-round-trip", "CPU per round trip, beside Envoy", "0.5 times Envoy", ""},
		{"envoy-http", "CPU per HTTP request under a path rule, beside Envoy", "0.5 times Envoy", ""},
		{"envoy-grpc", "CPU per gRPC call under a path rule, beside Envoy", "0.5 times Envoy", ""},
		{envoyMemoryKey, "Memory with 1, 100 and 1,000 connections, beside Envoy", "0.5 times Envoy", ""},

		{meshLatencyKey, "Latency added to an HTTP request between two pods", "", ""},
		{meshMemoryKey, "Memory added to a pod, after that load", "", ""},
		{meshConnectKey, "Time added to `connect`, for a destination that is known to be up", "p50 2 ms", ""},
		{meshDirectoryKey, "A member that knows 500 Services and 5,000 pods", "no growth per connection", ""},

		{"sds-push", "SDS push to 100 streams, from the first to the last", "p50 10 ms", "p50 5 ms"},
		{"authz", "Agent CPU per ext_authz decision", "", ""},
		{"sds-memory", "Agent memory with 1,000 SDS streams on 500 connections", "", ""},

		{"secret-read", "Member CPU per read", "", ""},
		{"secret-version", "From a new version to the update on an open stream", "p50 20 ms", "p50 5 ms"},
		{"secret-many", "A member's start, extra memory and listing, by number of secrets", "5 s, 100 MiB, 50 ms", ""},
		{"kms", "A call of Kubernetes to the KMS provider", "p50 5 ms", ""},
		{vaultOperatorKey, "A Kubernetes operator refreshes 1,000 secrets through the Vault API", "60 s", ""},
		{vaultReadKey, "Server CPU per read of a secret", "0.2 times Vault", ""},
		{vaultTransitKey, "Server CPU per encryption with a transit key", "0.2 times Vault", ""},

		{auditDiskKey, "Audit log of one member for 100,000 workloads and 90 days", "30 GiB", ""},
		{auditQueryKey, "`audit query --on ID` over 10 million records", "2 s", ""},

		{"telemetry", "Share of metrics in a member's CPU while it issues JWT-SVIDs", "2 %", "0.5 %"},
		{"scrape", "One scrape of a member", "p50 10 ms", "p50 3 ms"},
		{"console-page", "The console's first page", "p50 100 ms", ""},
		{"console-search", "A search in the console", "p50 50 ms", ""},
	}
}

// result is what was measured for a row.
type result struct {
	text   []string // figures, as the table shows them
	peer   string   // SPIRE's figures, if it was measured in this run
	checks []check
	notes  []string // for the terminal
	stolen float64  // the percentage of CPU time that a busy host took
	err    error
}

// check compares one figure with its bar and moonshot; zero: there is none. More is better where the bar is a floor.
type check struct {
	got, bar, moonshot float64
	floor              bool
	best               float64 // the best sample, if got is the median of several
}

func (c check) meets(limit float64) bool {
	if c.floor {
		return c.got >= limit
	}
	return c.got <= limit
}

func (b *bench) result(key string) *result {
	r := b.results[key]
	if r == nil {
		r = &result{}
		b.results[key] = r
	}
	return r
}

// verdict is short: a row meets its bar when every figure of it does. A row without a bar is judged by its moonshot.
func (r *result) verdict() string {
	switch {
	case r == nil:
		return "not measured: not asked for"
	case r.err != nil:
		return "not measured: " + firstLine(r.err.Error())
	case len(r.checks) == 0:
		return "not measured"
	}
	if !slices.ContainsFunc(r.checks, func(c check) bool { return c.bar != 0 || c.moonshot != 0 }) {
		return "no bar"
	}
	moon := slices.ContainsFunc(r.checks, func(c check) bool { return c.moonshot != 0 })
	near := false
	for _, c := range r.checks {
		if c.bar != 0 && !c.meets(c.bar) {
			if c.best == 0 || !(check{got: c.best, floor: c.floor}).meets(c.bar) {
				return "SHORT"
			}
			near = true
		}
		moon = moon && (c.moonshot == 0 || c.meets(c.moonshot))
	}
	if near {
		return "within the spread of its bar"
	}
	if moon {
		return "meets, moonshot too"
	}
	if !slices.ContainsFunc(r.checks, func(c check) bool { return c.bar != 0 }) {
		return "SHORT of its moonshot"
	}
	return "meets"
}

func (r *result) measured() string {
	if r == nil || len(r.text) == 0 {
		return "-"
	}
	text := strings.Join(r.text, "; ")
	if r.stolen > 0 {
		text += fmt.Sprintf(" (the host took %.0f %% of the CPU time meanwhile)", r.stolen)
	}
	return text
}

// add records one figure.
func (r *result) add(c check, format string, args ...any) {
	r.checks = append(r.checks, c)
	r.text = append(r.text, fmt.Sprintf(format, args...))
}

func (r *result) note(format string, args ...any) {
	r.notes = append(r.notes, fmt.Sprintf(format, args...))
}

// sample prints a line that benchstat reads: a name, how often it was done, and pairs of a value and its unit.
func (b *bench) sample(name string, n int, pairs ...any) {
	fmt.Fprintf(b.stdout, "Benchmark%s \t%8d", name, n)
	for i := 0; i+1 < len(pairs); i += 2 {
		fmt.Fprintf(b.stdout, "\t%12.4g %s", pairs[i], pairs[i+1])
	}
	fmt.Fprintln(b.stdout)
}

func firstLine(s string) string {
	s, _, _ = strings.Cut(s, "\n")
	return s
}
