package revocation

import (
	"errors"
	"fmt"
	"path"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// clockRoom allows for the difference of two members' clocks.
const clockRoom = 2 * time.Minute

// AskClocksFor is how long the maker of a record waits for the time of the other members.
const AskClocksFor = 500 * time.Millisecond

// MissedUntil returns until when a member may issue although it has missed a change that is made at now.
func MissedUntil(now time.Time, maxStaleness time.Duration) time.Time {
	return now.Add(maxStaleness + clockRoom)
}

// Earlier returns the record that covers the earlier SVIDs of an ID, and blocks it for a while unless that is zero.
func Earlier(id spiffeid.ID, now time.Time, maxStaleness, block time.Duration) Record {
	now = now.UTC().Truncate(time.Second)
	r := Record{ID: id.String(), CreatedAt: now, Before: MissedUntil(now, maxStaleness)}
	// Nothing tells whether a workload's ID belonged to an ACME account that was deleted a moment ago.
	life := max(identity.MaxX509TTL, identity.MaxJWTTL)
	if !strings.HasPrefix(id.Path(), "/"+identity.ReservedPath+"/") {
		life = identity.MaxACMETTL
	}
	if block > 0 {
		r.BlockUntil = now.Add(block)
	}
	r.ExpiresAt = r.Before.Add(life + Leeway)
	if r.BlockUntil.After(r.ExpiresAt) {
		r.ExpiresAt = r.BlockUntil
	}
	return r
}

const personPath = "/" + identity.ReservedPath + "/person/"

// PersonID returns the ID of the record that covers a person's sessions: at every provider, and in any case of the
// name. No SVID has that ID.
func PersonID(td spiffeid.TrustDomain, name string) (spiffeid.ID, error) {
	session, err := identity.PersonID(td, "any", name, "")
	if err != nil {
		return session, fmt.Errorf("%w: person %.100q: %v", identity.ErrInvalid, name, err)
	}
	return spiffeid.FromString(KeyOf(session))
}

// KeyOf returns the key of the record that covers the earlier SVIDs with this ID.
func KeyOf(id spiffeid.ID) string {
	if !identity.IsPerson(id) || strings.Count(id.Path(), "/") <= strings.Count(personPath, "/") {
		return id.String()
	}
	return id.TrustDomain().IDString() + personPath + strings.ToLower(path.Base(path.Dir(id.Path())))
}

// ErrRevoked is in the chain of a member's refusal of a revoked SVID.
var ErrRevoked = errors.New("was revoked")

// ErrAuthority says that a member's certificate depends on an authority that was revoked.
var ErrAuthority = errors.New("the certificate chain contains the key of a revoked authority. If the cluster was " +
	"restored from a backup, follow docs/fix/stolen-authority.md#restore-a-backup-from-before-the-theft")

// BlockError refuses a new SVID. The record's reason is for admins, and is left out.
func (r *Record) BlockError(id spiffeid.ID) error {
	who := "an admin"
	if r.Upstream != nil {
		who = "an admin of the upstream cluster"
	}
	return fmt.Errorf("%w: %s is revoked, and gets no new SVID until %s. To allow new SVIDs sooner, %s can repeat "+
		"\"countersign revocation create\" with --block 0",
		identity.ErrDenied, id, r.BlockUntil.UTC().Format(time.RFC3339), who)
}
