package backups

import (
	"countersign.io/countersign/backup"
	"countersign.io/countersign/store"
)

// Report describes a backup to the operator.
type Report struct {
	File   string        `json:"file"`
	Header backup.Header `json:"header"`
	State  *StateReport  `json:"state,omitempty"` // only where all was verified
}

// StateReport is what a state holds.
type StateReport struct {
	TrustDomain  string `json:"trust_domain"`
	Revision     uint64 `json:"revision"`
	Sequence     uint64 `json:"bundle_sequence"`
	Level        uint32 `json:"level"`
	Entries      int    `json:"entries"`
	KubeClusters int    `json:"kube_clusters"`
	JoinTokens   int    `json:"join_tokens"`
	Agents       int    `json:"agents"`
	Banned       int    `json:"banned_agents"`
	Authorities  int    `json:"authorities"`
	Members      int    `json:"members"`
	SealTerms    int    `json:"seal_terms"`
	Foreign      int    `json:"foreign_bundles"`
	Federations  int    `json:"federations"`
	Intentions   int    `json:"intentions"`

	Secrets        int `json:"secrets,omitempty"`
	SecretPolicies int `json:"secret_policies,omitempty"`
}

// ReportState describes a state from its summary.
func ReportState(s store.Summary) *StateReport {
	return &StateReport{
		TrustDomain: s.TrustDomain, Revision: s.Revision, Sequence: s.Sequence, Level: s.Level,
		Entries: s.Entries, KubeClusters: s.KubeClusters, JoinTokens: s.JoinTokens, Agents: s.Agents, Banned: s.Banned,
		Authorities: s.Authorities, Members: s.Members, SealTerms: s.SealTerms, Foreign: s.Foreign,
		Federations: s.Federations, Intentions: s.Intentions, Secrets: s.Secrets, SecretPolicies: s.SecretPolicies,
	}
}
