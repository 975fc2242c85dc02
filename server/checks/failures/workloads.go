package failures

import (
	"context"
	"path"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/checks/recentuse"
)

const (
	// maxAddresses is how many addresses of unverified callers a check lists.
	maxAddresses = 3
	// maxCommand is the length beyond which nobody would read a command before pasting it.
	maxCommand = 2000
)

// ExamineWorkloads reports the workloads that keep asking this member, and get no identity or no secret. A scoped admin
// gets the refusals that it could also find in the audit log: those of its workloads, and those of its secrets.
func (t *Tracker) ExamineWorkloads(ctx context.Context, x *checks.Report) {
	now := t.cfg.Uptime()
	set, limited := scope.From(ctx)

	workloads := slices.DeleteFunc(t.workloads.current(now), func(r refusal) bool {
		hidden := limited && !set.HasWorkload(r.selectors)
		return hidden || (r.noEntry && t.cfg.HasIdentity(r.selectors))
	})
	list(ctx, x, workloads, maxListed, "more workload keeps getting no identity",
		"more workloads keep getting no identity",
		func(r refusal) finding.Finding { return withoutIdentity(r, limited && !set.HasAgent(r.selectors)) })

	secrets := slices.DeleteFunc(t.secrets.sorted(), func(r refusal) bool {
		own := set.HasSecret(r.detail) || slices.ContainsFunc(r.ids, set.HasID) || set.HasWorkload(r.selectors)
		return (limited && !own) || !t.lacksSecret(r, now)
	})
	list(ctx, x, secrets, maxListed, "more request for a secret keeps failing",
		"more requests for secrets keep failing",
		func(r refusal) finding.Finding {
			return withoutSecret(t.cfg.State, r, !limited || set.HasSecret(r.detail))
		})

	// The unverified callers of members and of proxies share a limit, so that all notices fit into the report.
	unverified := slices.DeleteFunc(t.callers.current(now), func(r refusal) bool {
		return limited && !set.HasID(r.source)
	})
	if !limited {
		unverified = append(t.strangers.current(now), unverified...)
	}
	list(ctx, x, unverified, maxAddresses, "more address has callers with rejected credentials",
		"more addresses have callers with rejected credentials", unverifiedWorkload)
}

// lacksSecret reports whether a workload still wants the secret, and the state shows no repair. A workload that waits
// counts only if the state has the cause, because no later refusal would confirm any other cause.
func (t *Tracker) lacksSecret(r refusal, now time.Duration) bool {
	if !r.blocked {
		return r.continues(now)
	}
	return (r.continues(now) || t.cfg.IsWaiting(r.ids, r.detail)) && !t.cfg.HasSecret(r.ids, r.detail)
}

// list adds a notice for each of the first refusals, and one that counts the others. The sources take turns, so that a
// single workload cannot hide all others. The caller must have applied the admin's scopes.
func list(ctx context.Context, x *checks.Report, all []refusal, limit int, one, many string,
	describe func(refusal) finding.Finding) {
	recentuse.TakeTurns(all, func(r refusal) string { return r.source })
	for _, r := range all[:min(len(all), limit)] {
		checks.ShowToScope(ctx, x, describe(r))
	}
	countOthers(ctx, x, len(all)-limit, one, many)
}

func countOthers(ctx context.Context, x *checks.Report, others int, one, many string) {
	if others > 0 {
		checks.ShowToScope(ctx, x, finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem:  prose.Count(others, one, many),
			Remedy:   "fix the listed findings, then check again to see the others",
		})
	}
}

func withoutIdentity(r refusal, hideAgent bool) finding.Finding {
	if len(r.selectors) == 0 {
		return finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Agent(r.agent),
			Problem: "a workload on this agent's node keeps asking for an identity, but its evidence is rejected. " +
				"The error is " + r.reason,
			Remedy:  "fix the cause of the error. The agent's log has the details",
			Command: auditCommand(r.agent),
		}
	}

	where, who := describeWorkload(r, hideAgent)
	problem := who + " keeps asking for an identity, but is denied. The error is " + r.reason
	remedy := "if the workload should have that identity, fix the cause of the error"
	if r.noEntry {
		problem = who + " keeps asking for an identity, but no entry matches it"
		remedy = "if the workload should have an identity, create or correct its entry. Otherwise, no action is needed"
	}
	return finding.Finding{
		Severity: checks.Notice, Subject: where, Problem: problem, Remedy: remedy,
		Command: explainCommand(r, hideAgent), Cause: finding.EffectOf(r.causeKey()),
	}
}

func describeWorkload(r refusal, hideAgent bool) (where place.Place, who string) {
	if cluster := origin.Value(r.selectors, "k8s:cluster"); cluster != "" {
		namespace := origin.Value(r.selectors, "k8s:ns")
		where = place.KubeCluster(cluster).Part("namespace " + namespace + " in")
		if r.detail == "" {
			return where, "a pod"
		}
		return where, "a pod with the service account " + quote(r.detail)
	}

	with := ""
	if r.detail != "" {
		with = " with " + r.detail
	}
	if provider, _ := identity.ProviderOf(r.selectors); provider != "" {
		return place.Provider(provider), "a workload" + with
	}
	if hideAgent {
		return place.General("workload"), "a process" + with
	}
	return place.Agent(r.agent), "a process" + with
}

// explainCommand names the workload by its selectors, because the audit log may have only counted its request. The
// result is empty if the check's usual command has to do.
func explainCommand(r refusal, hideAgent bool) string {
	if !r.noEntry {
		return ""
	}

	command := "countersign entry explain"
	for _, s := range r.selectors {
		if !hideAgent || !namesMachine(s) {
			command += " -s " + shellword.Quote(string(s))
		}
	}
	if len(command) > maxCommand || identity.Printable(command) != command {
		return ""
	}
	return command
}

// namesMachine reports whether a selector may tell which agent or host a workload runs on.
func namesMachine(s identity.Selector) bool {
	ofManyAgents := []string{"agent:kind", "agent:kube-cluster", identity.SelectorAgentLabel}
	ofOneAgent := strings.HasPrefix(s.Name(), "agent:") && !slices.Contains(ofManyAgents, s.Name())
	return ofOneAgent || s.Name() == "k8s:node-name"
}

// readersOf returns the SPIFFE IDs that name a workload in a finding about a secret. A process may have several IDs,
// of which only the one that a policy allows has to do with the secret.
func readersOf(st state.Reader, ids []string, name string) []string {
	if d := st.DecideSecret(ids, name, secret.Read); d.Allowed {
		return []string{d.ID}
	}
	return ids[:min(len(ids), maxIDs)]
}

// withoutSecret makes the secret the finding's subject if the admin may see it.
func withoutSecret(st state.Reader, r refusal, seesSecret bool) finding.Finding {
	name, readers := r.detail, readersOf(st, r.ids, r.detail)
	text := "workload " + strings.Join(readers, " or ")
	valid := secret.CheckName(name) == nil
	where := place.General(text)
	if valid && seesSecret {
		where = checks.PlaceOf(checks.Secret(name)).Called(text)
	}

	// If a secret exists, and is missing whichever version the workload asks for, then its newest version has expired.
	stored, _, _ := st.SecretNames(name, "", 1)
	hasExpired := r.missing && r.blocked && len(stored) > 0

	remedy := "check that a policy allows the ID that the workload has now to read this secret"
	switch {
	case !valid: // no policy could help, as with a Vault mount that is not served
		remedy = "fix the cause of the error"
	case hasExpired:
		remedy = "put a new version of the secret"
	case r.missing && r.blocked:
		remedy = "a policy allows the workload to read this name. If it is the right name, put the secret. If not, " +
			"correct it in the workload's settings"
	case r.missing: // an old version, or a database's role
		remedy = "a policy allows the workload to read this name, so check the name and the version that it asks for"
	}

	command := auditCommand(readers[0])
	switch {
	case !valid || strings.HasPrefix(name, "-") || !seesSecret:
	case !r.missing:
		command = "countersign secret policy check " + shellword.Quote(name)
		for _, id := range r.ids {
			command += " --id " + shellword.Quote(id)
		}
	case hasExpired:
		command = "countersign secret put " + shellword.Quote(name)
	case !secret.Reserved(name):
		command = "countersign secret list"
		if prefix, _ := path.Split(name); prefix != "" {
			command += " " + shellword.Quote(prefix)
		}
	}

	return finding.Finding{
		Severity: checks.Notice,
		Subject:  where,
		Problem:  "the workload asks for the secret " + quote(name) + ", but does not get it. The error is " + r.reason,
		Remedy:   remedy + ". If the workload does not need the secret, no action is needed",
		Command:  command,
		Cause:    finding.EffectOf(r.causeKey()),
	}
}

func unverifiedWorkload(r refusal) finding.Finding {
	if destination := r.source; isID(destination) {
		return finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General("address " + r.addr.String()),
			Problem: "a caller at this address keeps connecting to " + destination + ", whose proxy rejects it " +
				"before it has proven a SPIFFE ID. The reason is " + r.reason,
			Remedy: "the caller is not verified, so first find out whose it is. If it is your workload, check that " +
				"it calls through its own proxy or with a current SVID, and that its trust domain is federated",
			Command: "countersign intention traffic --denied --since 1h --to " + shellword.Quote(destination),
		}
	}

	return finding.Finding{
		Severity: checks.Notice,
		Subject:  place.General("address " + r.addr.String()),
		Problem: "a caller at this address keeps asking for an identity or a secret, but its credential is " +
			"rejected. The error is " + r.reason,
		Remedy: "the caller is not verified, so first find out whose it is. If it is your sidecar, job or Vault " +
			"client, fix the cause of the error",
		Command: auditCommand(r.addr.String()),
	}
}

func auditCommand(who string) string {
	return "countersign audit query --outcome refused --since 15m --who " + shellword.Quote(who)
}
