package backups

import "countersign.io/countersign/server/cluster/backup"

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

	BackupKey string `json:"backup_key,omitempty"` // the fingerprint of the cluster's backup key
}
