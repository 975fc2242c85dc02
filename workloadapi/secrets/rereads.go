package secrets

import (
	"slices"

	"countersign.io/countersign/identity"
)

// A member records a value when it sends it. That record stands for the first delivery to a process or a volume. Each
// further delivery of the same value is a reread, whether a member has confirmed it or none answers.

type reread struct {
	reader  *identity.X509SVID
	name    string
	version uint64
	once    bool
}

// deliver notes that the caller is given the entry's secret, and appends that to rereads unless it is on record. once
// says that the caller does not follow the secret. Only the audit log then knows that it has the value, so a record
// for a follower does not stand for it. The caller holds Store.mu.
func (e *entry) deliver(c caller, once bool, rereads []reread) []reread {
	if e.grant.recorded && (e.grant.recordedOnce || !once) {
		e.grant.recorded = false
		return rereads
	}
	reader := &c.svids[max(0, slices.Index(c.ids, e.grant.reader))]
	return append(rereads, reread{reader, e.name, e.secret.Version, once})
}

// count must be called without mu.
func (s *Store) count(rereads []reread) {
	for _, r := range rereads {
		s.source.CountReread(r.reader, r.name, r.version, r.once)
	}
}
