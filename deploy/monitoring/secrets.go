package main

const (
	secretReads    = "countersign_secret_read_duration_seconds"
	databaseLogins = "countersign_database_login_duration_seconds"
	transit        = "countersign_transit_duration_seconds"
)

func secrets() board {
	const refused = "countersign audit query --outcome refused --since 10m says who was refused."
	return board{"secrets", "Secrets", "Stored secrets, database logins and transit keys.", [][]panel{{
		number("Secrets", "Includes transit keys and database settings.", count,
			"max(countersign_secrets)", neutral()),
		number("Database logins", "countersign database leases", count,
			`max(countersign_database_leases{state="live"})`, neutral()),
		memberFaults("Stuck logins", "Logins that could not be revoked, and may still work.",
			`max(countersign_database_leases{state="stuck"})`),
		memberFaults("Databases not ready", "countersign database list",
			`sum(max by (state) (countersign_databases{state!="ready"}))`),
		memberFaults("Members that could not unseal", "Their seal key fails. Do not restart them.",
			"sum(1 - countersign_kek_usable)"),
		number("Age of the data key", "countersign seal status", duration,
			"time() - max(countersign_seal_key_created_timestamp_seconds)", neutral()),
	}, {
		graph("Reads", refused, perSecond, rateBy(secretReads+"_count", "outcome")),
		graph("Logins", refused, perSecond, rateBy(databaseLogins+"_count", "outcome")),
		graph("Transit operations", refused, perSecond, rateBy(transit+"_count", "outcome")),
	}, {
		graph("Time to read", "Includes writing the audit record.", seconds, quantiles(secretReads, succeeded, "")...),
		graph("Time to create a login", "Includes the time spent in the database.", seconds,
			quantiles(databaseLogins, succeeded, "")...),
		graph("Time of a transit operation",
			"Includes writing the audit record.", seconds, quantiles(transit, succeeded, "")...),
	}, {
		graph("Use of the limits", "At 100%, further additions are rejected.", share,
			series{"secrets", "max(countersign_secrets / countersign_secrets_limit)"},
			series{"bytes", "max(countersign_secrets_size_bytes / countersign_secrets_limit_bytes)"},
			series{"policies", "max(countersign_secret_policies / countersign_secret_policies_limit)"},
			series{"logins",
				"max(sum without (state) (countersign_database_leases) / countersign_database_leases_limit)"}),
		graph("Keys to rewrap", "After countersign seal rotate this falls to 0.", count,
			series{"keys", "max(countersign_seal_secrets_to_rewrap)"}),
	}}}
}
