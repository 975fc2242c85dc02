package store

import (
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
)

// leases adds each command of databases and leases, with every field, and some that are refused.
func (l *randomLog) leases() {
	for _, name := range []string{"shop", "shop", "gone", "../a"} {
		l.add(putPrefix+databaseTable.name, putData[secret.Database]{
			Record: secret.Database{Name: name, Restored: true, Deleting: true, Trouble: "down"},
		})
	}
	l.add(deletePrefix+databaseTable.name, keyData{"gone"})
	for _, c := range []string{"a", "a", "b", "'"} {
		l.add(putPrefix+leaseTable.name, putData[secret.Lease]{Record: secret.Lease{
			ID: strings.Repeat(c, 26), Database: "shop", Identity: "spiffe://example.org/a",
			Selectors: []identity.Selector{"unix:uid:1"}, Replaces: strings.Repeat("c", 26), CreatedAt: now,
			ExpiresAt: now.Add(time.Hour), Made: true, Ending: "it has expired", Trouble: "locked",
		}})
	}
	l.add(deletePrefix+leaseTable.name, keyData{"shop/" + strings.Repeat("b", 26)})
}
