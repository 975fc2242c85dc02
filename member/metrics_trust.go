package member

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/metrics"
)

func trustMetrics() []metrics.Def {
	kind := label("kind", string(identity.AuthorityX509), string(identity.AuthorityJWT))
	authority := []metrics.Label{kind[0], {Name: "state", Values: []string{
		string(identity.AuthorityPrepared), string(identity.AuthorityActive), string(identity.AuthorityRetiring),
		string(identity.AuthorityTainted), string(identity.AuthorityRevoked),
	}}}
	return []metrics.Def{
		{Name: "countersign_authorities", Help: "Authorities by kind and state.", Labels: authority},
		{Name: "countersign_authority_not_after_timestamp_seconds",
			Help: "When the first authority of the kind and state ends.", Labels: authority},
		{Name: "countersign_authority_not_before_timestamp_seconds",
			Help: "When that authority's validity began.", Labels: authority},
		{Name: "countersign_bundle_sequence", Help: "Sequence number of the trust bundle."},
		{Name: "countersign_rotation_phase", Help: "1 for the phase of a rotation that is under way; all 0 without one.",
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
			Help: "1 if this member's key-encryption key (seal.key) opened its keyring when that was last tried, " +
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
