package revocations

import (
	"context"
	"crypto"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/skipmembers"
)

// Several ACME clients renew with the key that they have, and renewal information makes them renew at once after a
// revocation. The new certificate is public, so it would make a stolen key work again.

// revokedKeysTime is how long the result of a search is used. All hosts of an account may renew at the same moment.
const revokedKeysTime = time.Minute

// revokedKeys holds the latest search for each SPIFFE ID.
type revokedKeys struct {
	mu   sync.Mutex // held during a search, so that orders cannot keep a member busy with many
	byID map[string]keySearch
}

type keySearch struct {
	keys   map[string]bool // see audit.OfPublicKey
	newest revocation.Mark // of the revocations of the ID
	at     time.Time
}

// CheckACMEKey refuses a key that a revoked ACME certificate of the ID has, with identity.ErrInvalid. It searches the
// audit logs only while the ID has a revocation. A log that cannot be read refuses nothing, because the hosts must be
// able to replace their revoked certificates while a member is down.
func (s *Service) CheckACMEKey(ctx context.Context, id string, key crypto.PublicKey) error {
	var thefts []*revocation.Record
	var newest revocation.Mark
	for r := range s.cfg.State.Revocations().All() {
		if r.ID != id {
			continue
		}
		newest = max(newest, r.Revision)
		if !r.Deleted && r.SaysKeyIsStolen() {
			thefts = append(thefts, r)
		}
	}
	if len(thefts) == 0 {
		return nil
	}

	der, err := x509.MarshalPKIXPublicKey(key)
	if err != nil {
		return fmt.Errorf("%w: cannot encode the CSR's key: %v", identity.ErrInvalid, err)
	}
	if s.keysCoveredBy(ctx, id, thefts, newest)[audit.OfPublicKey(der).Value] {
		return fmt.Errorf("%w: the CSR has the key of a revoked certificate. Delete that key from the host, so that "+
			"the ACME client creates a new one", identity.ErrInvalid)
	}
	return nil
}

func (s *Service) keysCoveredBy(ctx context.Context, id string, thefts []*revocation.Record,
	newest revocation.Mark) map[string]bool {
	s.acmeKeys.mu.Lock()
	defer s.acmeKeys.mu.Unlock()
	maps.DeleteFunc(s.acmeKeys.byID, func(_ string, k keySearch) bool { return time.Since(k.at) > revokedKeysTime })
	if known, ok := s.acmeKeys.byID[id]; ok && known.newest == newest {
		return known.keys
	}

	first := slices.MinFunc(thefts, func(a, b *revocation.Record) int { return a.CreatedAt.Compare(b.CreatedAt) })
	q := query(first.CreatedAt.Add(-identity.MaxACMETTL), id, []audit.Action{audit.IssueX509})
	q.Who = acmeAccount

	// A client that hangs up must not leave an empty result behind.
	keys, ctx := map[string]bool{}, skipmembers.Ensure(context.WithoutCancel(ctx))
	s.cfg.Logs.Search(ctx, func(e *audit.Record) {
		c, _ := certificateOf(e)
		covers := func(r *revocation.Record) bool {
			return r.Key() == c.serial || (r.Key() == c.id && c.revision < r.LogIndex())
		}
		if slices.ContainsFunc(thefts, covers) {
			keys[c.key] = true
		}
	}, q)
	s.acmeKeys.byID[id] = keySearch{keys: keys, newest: newest, at: time.Now()}
	return keys
}
