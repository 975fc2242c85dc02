package member

import (
	"countersign.io/countersign/internal/metrics"
)

func secretMetrics() []metrics.Def {
	return []metrics.Def{
		{Name: "countersign_secrets", Help: "Secrets, with transit keys and the settings of databases."},
		{Name: "countersign_secrets_limit", Help: "How many secrets there may be."},
		{Name: "countersign_secrets_size_bytes", Help: "Size of the values of all versions."},
		{Name: "countersign_secrets_limit_bytes", Help: "How large the values of all versions may be together."},
		{Name: "countersign_secret_policies", Help: "Policies for secrets."},
		{Name: "countersign_secret_policies_limit", Help: "How many policies there may be."},
		{Name: "countersign_databases", Labels: label("state", "ready", "failing", "restored"),
			Help: "Databases. failing: the leader cannot end logins there. restored: it waits for " +
				"countersign database resume."},
		{Name: "countersign_database_leases", Labels: label("state", "live", "ending", "stuck"),
			Help: "Database logins. stuck: the login must end, could not be ended, and may still work."},
		{Name: "countersign_database_leases_limit", Help: "How many logins there may be in all databases together."},
	}
}
