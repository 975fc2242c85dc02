package member

import (
	"context"
	"time"

	"countersign.io/countersign/internal/telemetry/metrics"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretexpiry"
	"countersign.io/countersign/server/secrets/databases"
)

func secretMetrics() []metrics.Def {
	return []metrics.Def{
		{Name: "countersign_secrets", Help: "Secrets, with transit keys and the settings of databases."},
		{Name: "countersign_secrets_limit", Help: "How many secrets there may be."},
		{Name: "countersign_secrets_size_bytes", Help: "Size of the values of all versions."},
		{Name: "countersign_secrets_limit_bytes", Help: "How large the values of all versions may be together."},
		{Name: "countersign_secrets_expiring", Labels: label("lifetime", "long", "short"),
			Help: "Secrets that a policy allows reading, and whose newest version is in the last fifth of its " +
				"lifetime and expires within 14 days. short: that lifetime is less than a week."},
		{Name: "countersign_secret_policies", Help: "Policies for secrets."},
		{Name: "countersign_secret_policies_limit", Help: "How many policies there may be."},
		{Name: "countersign_databases", Labels: label("state", "ready", "failing", "restored"),
			Help: "Databases. failing: the leader cannot end logins there. restored: it waits for " +
				"countersign database resume NAME."},
		{Name: "countersign_database_leases", Labels: label("state", "live", "ending", "stuck"),
			Help: "Database logins. stuck: the login must end, could not be ended, and may still work."},
		{Name: "countersign_database_logins_failing",
			Help: "Databases in which this member keeps failing to create, extend or replace the logins of workloads."},
		{Name: "countersign_database_leases_limit", Help: "How many logins there may be in all databases together."},
	}
}

func collectSecrets(set metrics.Sink, u secret.Usage, policies int) {
	set("countersign_secrets", float64(u.Secrets))
	set("countersign_secrets_limit", secret.MaxSecrets)
	set("countersign_secrets_size_bytes", float64(u.Bytes))
	set("countersign_secrets_limit_bytes", secret.MaxTotalBytes)
	set("countersign_secret_policies", float64(policies))
	set("countersign_secret_policies_limit", secret.MaxPolicies)
}

// scanPausePerRecord spaces out the scans for expiring secrets, which read every secret and policy. A small cluster
// counts at every scrape, and the largest every two minutes.
const scanPausePerRecord = time.Millisecond

// expiringSecrets keeps the counts of the last scan. It belongs to the scrape that is running.
type expiringSecrets struct {
	scan        func() (secretexpiry.Result, error)
	next        time.Time
	long, short int
}

func (m *member) scanSecrets() (secretexpiry.Result, error) {
	return secretexpiry.Scan(context.Background(), m.store, m.td, m.hooks.now(), 0)
}

func (e *expiringSecrets) collect(set metrics.Sink, records int, now time.Time) {
	if !now.Before(e.next) {
		found, err := e.scan()
		if err != nil {
			return // the gauge is absent, and countersign check reports the error
		}
		e.long, e.short = len(found.LongLived), len(found.ShortLived)
		e.next = now.Add(time.Duration(records) * scanPausePerRecord)
	}
	set("countersign_secrets_expiring", float64(e.long), "long")
	set("countersign_secrets_expiring", float64(e.short), "short")
}

// collectDatabases calls a lease stuck when countersign check does.
func collectDatabases(set metrics.Sink, all []secret.Database, leases []*secret.Lease) {
	count, held := map[string]int{}, map[string]bool{}
	for _, d := range all {
		state := "ready"
		if d.Restored {
			state = "restored"
		} else if d.Trouble != "" {
			state = "failing"
		}
		count[state]++
		held[d.Name] = state != "ready"
	}
	for _, state := range []string{"ready", "failing", "restored"} {
		set("countersign_databases", float64(count[state]), state)
	}
	live, ending, stuck := 0, 0, 0
	for _, l := range leases {
		switch {
		case l.Dropped: // it has no login any more
		case l.Ending == "":
			live++
		case !l.Waits() && (l.Trouble != "" || held[l.Database]):
			stuck++
		default:
			ending++
		}
	}
	set("countersign_database_leases", float64(live), "live")
	set("countersign_database_leases", float64(ending), "ending")
	set("countersign_database_leases", float64(stuck), "stuck")
	set("countersign_database_leases_limit", databases.MaxLeases)
}
