package store

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// The limits of all intentions together. Apply enforces them, so changing one takes a new level.
const (
	maxIntentions     = 150_000
	maxIntentionBytes = 60 << 20
	// Only operators' denies may use the reserve, so that nobody can prevent an emergency deny by filling the store.
	reserveIntentions     = 5_000
	reserveIntentionBytes = 4 << 20
)

type updateIntentionData struct {
	Intention  identity.Intention `json:"intention"`
	IfRevision uint64             `json:"if_revision,omitempty"` // 0: any
}

// checkIntention enforces the invariants that the indexes rely on. It must not change within a command version.
func checkIntention(r *identity.Intention) error {
	if r.From == "" || r.To == "" || r.Action != identity.Allow && r.Action != identity.Deny {
		return fmt.Errorf("%w: intention %.80q is incomplete. It must have a source, a destination and an action",
			identity.ErrInvalid, r.ID)
	}
	return errors.Join(checkKey("intention ID", r.ID), storable(r))
}

// createIntention succeeds without a change if exactly this rule exists, so that a caller who got no answer can retry.
func (a *applier) createIntention(r *identity.Intention) (any, error) {
	old, err := intentionTable.get(a.state, r.ID)
	switch {
	case err != nil:
		return nil, err
	case old == nil:
		r.CreatedAt = a.now
		return a.putIntention(nil, r)
	case sameIntention(old, *r):
		return old, nil
	}
	return nil, fmt.Errorf("%w: intention %s. Choose another ID, or update the existing record",
		identity.ErrExists, r.ID)
}

// updateIntention accepts an update that changes nothing at any revision: it loses nothing, and may be a retry.
func (a *applier) updateIntention(d *updateIntentionData) (any, error) {
	old, err := a.intention(d.Intention.ID)
	switch {
	case err != nil:
		return nil, err
	case sameIntention(old, d.Intention):
		return old, nil
	case d.IfRevision != 0 && d.IfRevision != old.Revision:
		return nil, fmt.Errorf("%w: intention %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, old.ID, old.Revision, d.IfRevision)
	}
	d.Intention.CreatedAt = old.CreatedAt
	return a.putIntention(old, &d.Intention)
}

func sameIntention(old *identity.Intention, r identity.Intention) bool {
	r.CreatedAt, r.ExpiresAt, r.Revision = old.CreatedAt, r.ExpiresAt.UTC(), old.Revision
	return same(old, &r)
}

// putIntention stores r in place of old, which may be nil.
func (a *applier) putIntention(old, r *identity.Intention) (any, error) {
	r.ExpiresAt, r.Revision = r.ExpiresAt.UTC(), a.index
	if err := a.admitIntention(old, r, a.now); err != nil {
		return nil, err
	}
	if old != nil {
		if err := a.unindexIntention(old); err != nil {
			return nil, err
		}
	}
	if err := errors.Join(intentionTable.put(a, r), a.indexIntention(r)); err != nil {
		return nil, err
	}
	stored, err := intentionTable.get(a.state, r.ID) // so the view holds exactly what a restart would load
	if err != nil {
		return nil, err
	}
	a.changed(change{putIntention: stored})
	return stored, nil
}

// admitIntention says why r cannot take the place of old, which may be nil.
func (t state) admitIntention(old, r *identity.Intention, now time.Time) error {
	if err := checkIntention(r); err != nil {
		return err
	}
	if err := t.checkNoTwin(r, now); err != nil {
		return err
	}
	return t.checkRoom(old, r)
}

// checkNoTwin refuses a duplicate. It leaves an expired twin to the sweep, because the proposer's clock may be wrong.
func (t state) checkNoTwin(r *identity.Intention, now time.Time) error {
	prefix, c := twinKey(r)[:sha256.Size], t.tx.Bucket([]byte(bucketTwins)).Cursor()
	for key, _ := c.Seek(prefix); bytes.HasPrefix(key, prefix); key, _ = c.Next() {
		twin, err := t.intention(string(key[sha256.Size:]))
		if err != nil {
			return fmt.Errorf("the index of intentions is damaged: %v", err)
		}
		if twin.ID == r.ID || twin.Expired(now) {
			continue
		}
		until := ""
		if !twin.ExpiresAt.IsZero() {
			until = " until " + twin.ExpiresAt.Format(time.RFC3339)
		}
		return fmt.Errorf("%w: intention %s already has the same effect%s. "+
			"To change the note or the expiry, update that intention", identity.ErrExists, twin.ID, until)
	}
	return nil
}

// mayUseReserve is true for an enforced deny that no controller manages. Below level 4, older members take every
// manager for a controller.
func mayUseReserve(r *identity.Intention, level uint32) bool {
	return r.Action == identity.Deny && !r.Shadow &&
		(r.ManagedBy == "" || level >= level4 && !identity.ByController(r.ManagedBy))
}

// checkRoom refuses growth beyond a limit. A rule that may have used the reserve counts as new if it loses that right.
func (t state) checkRoom(old, r *identity.Intention) error {
	level, err := t.level()
	if err != nil {
		return err
	}
	size, maxCount, maxBytes := intentionSize(r), uint64(maxIntentions), uint64(maxIntentionBytes)
	hint := " (an admin's deny intentions have higher limits)"
	if mayUseReserve(r, level) {
		maxCount, maxBytes, hint = maxCount+reserveIntentions, maxBytes+reserveIntentionBytes, ""
	}
	count, total := t.counter(metaIntentions)+1, t.counter(metaIntentionBytes)+size
	if old != nil {
		count, total = count-1, total-intentionSize(old)
	}
	isNew := old == nil || mayUseReserve(old, level) && !mayUseReserve(r, level)
	if isNew && count > maxCount || total > maxBytes && (isNew || size > intentionSize(old)) {
		return fmt.Errorf("%w: there is no room for this intention. The total would be %d of at most %d intentions, "+
			"and %d of at most %d MiB%s. Delete some intentions, or combine several with a pattern that ends in /*",
			identity.ErrExhausted, count, maxCount, total>>20, maxBytes>>20, hint)
	}
	return nil
}

// intentionSize is the stored size without the revision, which grows by itself.
func intentionSize(r *identity.Intention) uint64 {
	plain := *r
	plain.Revision = 0
	raw, _ := json.Marshal(&plain) // checkIntention has encoded it
	return uint64(len(raw))
}

// twinKey is a hash that is equal for duplicates, followed by the ID.
func twinKey(r *identity.Intention) []byte {
	raw, _ := json.Marshal(identity.Intention{ // only a time can fail
		From: r.From, To: r.To, Action: r.Action, Ports: r.Ports, HTTP: r.HTTP, Shadow: r.Shadow,
		ManagedBy: r.ManagedBy,
	})
	sum := sha256.Sum256(raw)
	return append(sum[:], r.ID...)
}

func (t state) intention(id string) (*identity.Intention, error) {
	r, err := intentionTable.get(t, id)
	if err == nil && r == nil {
		err = fmt.Errorf("%w: intention %.80q. To list the intentions, run: `countersign intention list`",
			identity.ErrNotFound, id)
	}
	return r, err
}

func (a *applier) deleteIntention(d *keyData) (any, error) {
	r, err := a.intention(d.Key)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(intentionTable.delete(a, r.ID), a.unindexIntention(r)); err != nil {
		return nil, err
	}
	a.changed(change{deleteIntention: r.ID})
	return r, nil
}

func (t state) indexIntention(r *identity.Intention) error {
	err := errors.Join(t.tx.Bucket([]byte(bucketTwins)).Put(twinKey(r), nil), t.countIntention(r, 1))
	if err == nil && !r.ExpiresAt.IsZero() {
		err = t.expiry().Put(expiryKey(r.ExpiresAt, kindIntention, r.ID), nil)
	}
	return err
}

func (t state) unindexIntention(r *identity.Intention) error {
	err := errors.Join(t.tx.Bucket([]byte(bucketTwins)).Delete(twinKey(r)), t.countIntention(r, -1))
	if err == nil && !r.ExpiresAt.IsZero() {
		err = t.expiry().Delete(expiryKey(r.ExpiresAt, kindIntention, r.ID))
	}
	return err
}

// countIntention adds a rule to the totals (sign 1), or subtracts it (sign -1).
func (t state) countIntention(r *identity.Intention, sign int64) error {
	add := func(name string, n int64) error { return t.setCounter(name, uint64(int64(t.counter(name))+n)) }
	return errors.Join(add(metaIntentions, sign), add(metaIntentionBytes, sign*int64(intentionSize(r))))
}

func (l *loader) reindexIntention(r *identity.Intention) error {
	l.twins[string(twinKey(r))] = ""
	if !r.ExpiresAt.IsZero() {
		l.expiry[string(expiryKey(r.ExpiresAt, kindIntention, r.ID))] = ""
	}
	return l.countIntention(r, 1)
}
