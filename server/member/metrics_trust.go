package member

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/authority"
)

func trustMetrics() []metrics.Def {
	kind := label("kind", string(identity.AuthorityX509), string(identity.AuthorityJWT))
	byState := []metrics.Label{kind[0], {Name: "state", Values: []string{
		string(identity.AuthorityPrepared), string(identity.AuthorityActive), string(identity.AuthorityRetiring),
		string(identity.AuthorityTainted), string(identity.AuthorityRevoked),
	}}}
	return []metrics.Def{
		{Name: "countersign_authorities", Help: "Authorities by kind and state.", Labels: byState},
		{Name: "countersign_authority_not_after_timestamp_seconds",
			Help: "When the first authority of the kind and state ends.", Labels: byState},
		{Name: "countersign_authority_not_before_timestamp_seconds",
			Help: "When that authority's validity began.", Labels: byState},
		{Name: "countersign_bundle_sequence", Help: "Sequence number of the trust bundle."},
		{Name: "countersign_rotation_phase",
			Help:   "1 for the phase of a rotation that is under way; all 0 without one.",
			Labels: []metrics.Label{kind[0], {Name: "phase", Values: rotationPhases}}},
		{Name: "countersign_rotation_phase_start_timestamp_seconds", Labels: kind,
			Help: "When the rotation's phase began. Absent without a rotation under way."},
		{Name: "countersign_rotation_waiting", Labels: kind,
			Help: "Members, agents and others that the rotation waits for: countersign bundle status names them. " +
				"0 except on the leader."},
		{Name: "countersign_rotation_failing", Labels: kind,
			Help: "1 if the rotation's last step failed and is tried again. 0 except on the leader."},
		{Name: "countersign_upstream_not_after_timestamp_seconds",
			Help: "When the first certificate above the active x509 authority ends. Absent without an upstream."},
		{Name: "countersign_upstream_faults", Labels: label("part", "sign", "roots", "store"),
			Help: "1 if the last attempt failed: to have an authority signed, to get the upstream's roots, " +
				"to store them. 0 except on the leader."},
		{Name: "countersign_federations", Labels: label("state", "with_bundle", "without_bundle"),
			Help: "Trust domains that this one federates with."},
		{Name: "countersign_federation_faults",
			Help: "Trust domains that the leader could not read the bundle of the last time: " +
				"the one from before is used. 0 on other members."},
		{
			Name: "countersign_kek_usable",
			Help: "1 if this member's seal key (seal.key) opened its keyring when that was last tried, " +
				"as the next start must; without it a running member goes on.",
		},
		{Name: "countersign_seal_keys", Labels: label("state", sealStates...),
			Help: "Data keys. A pending one waits until every member has it."},
		{Name: "countersign_seal_key_created_timestamp_seconds", Help: "When the active data key was made."},
		{Name: "countersign_seal_secrets_to_rewrap",
			Help: "Keys of secrets that are still under a data key other than the active one."},
	}
}

var (
	rotationPhases = []string{
		string(identity.RotationPrepare), string(identity.RotationActivate), string(identity.RotationRevoke),
	}
	sealStates = []string{string(identity.SealPending), string(identity.SealActive), string(identity.SealRetired)}
)

func collectAuthorities(set metrics.Sink, all []identity.Authority) {
	type group struct{ kind, state string }
	count, first := map[group]int{}, map[group]*identity.Authority{}
	for i := range all {
		a := &all[i]
		g := group{string(a.Kind), string(a.State)}
		count[g]++
		if first[g] == nil || a.NotAfter.Before(first[g].NotAfter) {
			first[g] = a
		}
	}
	for g, n := range count {
		set("countersign_authorities", float64(n), g.kind, g.state)
		set.Time("countersign_authority_not_after_timestamp_seconds", first[g].NotAfter, g.kind, g.state)
		set.Time("countersign_authority_not_before_timestamp_seconds", first[g].NotBefore, g.kind, g.state)
	}
}

func collectRotations(set metrics.Sink, all []identity.Rotation, s authority.Stats) {
	for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		var running identity.Rotation
		waiting := 0 // the count of a rotation that has ended is left over
		for _, r := range all {
			if r.Kind == kind && !r.Ended() {
				running, waiting = r, s.Waiting[kind]
			}
		}
		for _, phase := range rotationPhases {
			set("countersign_rotation_phase", metrics.Bool(string(running.Phase) == phase), string(kind), phase)
		}
		set.Time("countersign_rotation_phase_start_timestamp_seconds", running.PhaseAt, string(kind))
		set("countersign_rotation_waiting", float64(waiting), string(kind))
		set("countersign_rotation_failing", metrics.Bool(s.Failing[kind]), string(kind))
	}
}

// collectOthers reports the bundle, the upstream and the partners.
func (m *member) collectOthers(set metrics.Sink, s authority.Stats) {
	if b := m.store.Bundle(); b != nil {
		set("countersign_bundle_sequence", float64(b.Sequence))
	}
	set.Time("countersign_upstream_not_after_timestamp_seconds", m.server.UpstreamEnds())
	set("countersign_upstream_faults", metrics.Bool(s.SignFails), "sign")
	set("countersign_upstream_faults", metrics.Bool(s.RootsFail), "roots")
	set("countersign_upstream_faults", metrics.Bool(s.StoringFails), "store")
	all, without := m.store.Federations(), 0
	for i := range all {
		if all[i].Bundle == nil {
			without++
		}
	}
	set("countersign_federations", float64(len(all)-without), "with_bundle")
	set("countersign_federations", float64(without), "without_bundle")
	set("countersign_federation_faults", float64(m.server.PartnersUnread()))
}

func collectSeal(set metrics.Sink, terms []identity.SealTerm, u secret.Usage) {
	count, active := map[string]int{}, uint32(0)
	for _, t := range terms {
		count[string(t.State)]++
		if t.State == identity.SealActive {
			active = t.Number
			set.Time("countersign_seal_key_created_timestamp_seconds", t.CreatedAt)
		}
	}
	for _, state := range sealStates {
		set("countersign_seal_keys", float64(count[state]), state)
	}
	behind := 0
	for term, n := range u.ByTerm {
		if active != 0 && term != active { // before the first seal rotate, the state may name no key
			behind += n
		}
	}
	set("countersign_seal_secrets_to_rewrap", float64(behind))
}
