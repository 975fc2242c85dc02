package member

import (
	"countersign.io/countersign/internal/metrics"
)

func expiryMetrics() []metrics.Def {
	use := label("use", "issuer", "web", "vault_api", "webhook", "syslog", "upstream_disk", "partner_roots",
		"x509pop_roots", "syslog_roots", "acme_roots", "federation_roots", "seal_vault_roots", "upstream_vault_roots",
		"upstream_disk_roots")
	return []metrics.Def{
		{Name: "countersign_own_svid_not_after_timestamp_seconds", Help: "When this member's own SVID ends."},
		{Name: "countersign_certificate_not_after_timestamp_seconds", Labels: use,
			Help: "When a certificate ends: of a chain the first to end, of a set of roots the last. " +
				"Absent for what is not configured."},
		{Name: "countersign_certificate_not_before_timestamp_seconds", Labels: use,
			Help: "When that certificate's validity began."},
		{Name: "countersign_vault_token_not_after_timestamp_seconds", Labels: label("use", "seal", "upstream"),
			Help: "When the token in a token_file ends. Absent while Vault renews it."},
	}
}
