package store

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

type (
	putSealTermData struct {
		Number uint32 `json:"number"`
		KeyID  []byte `json:"key_id"`
	}
	// ackSealTermData names the key, so that a late acknowledgement does not count for another key of that number.
	ackSealTermData struct {
		Number uint32 `json:"number"`
		KeyID  []byte `json:"key_id"`
		Member string `json:"member"`
	}
	sealTermData struct {
		Number uint32 `json:"number"`
	}
	sealTermsData struct {
		Numbers []uint32 `json:"numbers"`
	}
)

// sealKeyIDBytes is the length of a seal.Keyring.KeyID.
const sealKeyIDBytes = 16

// sealTermKey pads the number so that keys sort numerically.
func sealTermKey(n uint32) string { return fmt.Sprintf("%010d", n) }

func checkSealTerm(number uint32, keyID []byte) error {
	if number == 0 || len(keyID) != sealKeyIDBytes {
		return fmt.Errorf("%w: data key %d (for encryption at rest) has an invalid number or ID (the ID has %d bytes, "+
			"expected %d). Either the data is damaged, or this is a bug in Countersign",
			identity.ErrInvalid, number, len(keyID), sealKeyIDBytes)
	}
	return nil
}

func (a *applier) sealTerms() ([]*identity.SealTerm, error) {
	return sealTermTable.all(a.state)
}

func (a *applier) sealTerm(number uint32) (*identity.SealTerm, error) {
	t, err := sealTermTable.get(a.state, sealTermKey(number))
	if err == nil && t == nil {
		err = fmt.Errorf("%w: seal term %d", identity.ErrNotFound, number)
	}
	return t, err
}

func (a *applier) storeSealTerm(t *identity.SealTerm) error {
	t.Revision = a.index
	return sealTermTable.save(a, t)
}

// putSealTerm is idempotent, because the proposer may have missed the result.
func (a *applier) putSealTerm(d *putSealTermData) (any, error) {
	if err := checkSealTerm(d.Number, d.KeyID); err != nil {
		return nil, err
	}
	terms, err := a.sealTerms()
	if err != nil {
		return nil, err
	}
	for _, t := range terms {
		switch {
		case t.State == identity.SealPending && t.Number == d.Number && bytes.Equal(t.KeyID, d.KeyID):
			return t, nil
		case t.State == identity.SealPending:
			return nil, fmt.Errorf("%w: cannot create another data key (for encryption at rest) while data key %d is "+
				"still pending. Wait until it is active. To see which members have it, run: `countersign seal status`",
				identity.ErrPrecondition, t.Number)
		case t.Number >= d.Number:
			return nil, fmt.Errorf("%w: cannot create data key %d (for encryption at rest), because key %d was "+
				"created first. To see the current keys, run: `countersign seal status`",
				identity.ErrPrecondition, d.Number, t.Number)
		}
	}
	t := &identity.SealTerm{Number: d.Number, KeyID: d.KeyID, State: identity.SealPending, CreatedAt: a.now}
	return t, a.storeSealTerm(t)
}

func (a *applier) ackSealTerm(d *ackSealTermData) (any, error) {
	t, err := a.sealTerm(d.Number)
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(t.KeyID, d.KeyID) {
		return nil, fmt.Errorf("%w: the copy of data key %d (for encryption at rest) on member %s does not match the "+
			"cluster's key. To see which members have each key, run: `countersign seal status`",
			identity.ErrPrecondition, d.Number, d.Member)
	}
	if !memberTable.has(a.state, d.Member) {
		return nil, fmt.Errorf("%w: member %s", identity.ErrNotFound, d.Member)
	}
	if t.State != identity.SealPending || slices.Contains(t.Holders, d.Member) {
		return t, nil
	}
	t.Holders = append(t.Holders, d.Member)
	slices.Sort(t.Holders)
	return t, a.storeSealTerm(t)
}

// activateSealTerm requires an acknowledgement from every member. A member without the key could not open newly sealed
// values.
func (a *applier) activateSealTerm(d *sealTermData) (any, error) {
	t, err := a.sealTerm(d.Number)
	switch {
	case err != nil:
		return nil, err
	case t.State == identity.SealActive:
		return t, nil
	case t.State != identity.SealPending:
		return nil, fmt.Errorf("%w: cannot activate data key %d (for encryption at rest), because it is already %s. "+
			"To see the current key, run: `countersign seal status`", identity.ErrPrecondition, t.Number, t.State)
	}
	members, err := memberTable.all(a.state)
	if err != nil {
		return nil, err
	}
	var missing []string
	for _, m := range members {
		if !slices.Contains(t.Holders, m.ID) {
			missing = append(missing, m.ID)
		}
	}
	if len(missing) > 0 || len(members) == 0 {
		return nil, fmt.Errorf("%w: data key %d (for encryption at rest) cannot be activated until every member has "+
			"fetched it. Make sure that these members are running: %s",
			identity.ErrPrecondition, t.Number, strings.Join(missing, ", "))
	}
	terms, err := a.sealTerms()
	if err != nil {
		return nil, err
	}
	for _, old := range terms {
		if old.State != identity.SealActive {
			continue
		}
		old.State = identity.SealRetired
		if err := a.storeSealTerm(old); err != nil {
			return nil, err
		}
	}
	t.State = identity.SealActive
	return t, a.storeSealTerm(t)
}

func (a *applier) dropSealTerm(d *sealTermData) (any, error) {
	t, err := a.sealTerm(d.Number)
	if err != nil {
		return nil, err
	}
	if t.State == identity.SealActive {
		return nil, fmt.Errorf("%w: data key %d is active, and cannot be dropped while it encrypts the cluster's "+
			"stored data. To replace it, run: `countersign seal rotate`", identity.ErrPrecondition, t.Number)
	}
	if err := a.checkNoSecretsUnder(t.Number); err != nil {
		return nil, err
	}
	return nil, sealTermTable.remove(a, sealTermKey(t.Number))
}

// dropSealTerms drops all of the terms or none. It ignores absent terms, because a proposer that missed the result
// repeats the command.
func (a *applier) dropSealTerms(d *sealTermsData) (any, error) {
	terms, err := a.sealTerms()
	if err != nil {
		return nil, err
	}
	for _, t := range terms {
		if t.State == identity.SealActive && slices.Contains(d.Numbers, t.Number) {
			return nil, fmt.Errorf("%w: data key %d is active, and cannot be dropped while it encrypts the cluster's "+
				"stored data. To replace it, run: `countersign seal rotate`", identity.ErrPrecondition, t.Number)
		}
	}
	if err := a.checkNoSecretsUnder(d.Numbers...); err != nil {
		return nil, err
	}
	for _, tb := range tables {
		if err := tb.checkNotSealedUnder(a.state, d.Numbers); err != nil {
			return nil, err
		}
	}
	for _, t := range terms {
		if !slices.Contains(d.Numbers, t.Number) {
			continue
		}
		if err := sealTermTable.remove(a, sealTermKey(t.Number)); err != nil {
			return nil, err
		}
	}
	return nil, nil
}

// checkSealed refuses a value sealed under a dropped data key, which no member could open. A lagging member may propose
// such a value.
func (a *applier) checkSealed(sealed []byte) error {
	n, ok := identity.SealedUnder(sealed)
	if !ok || a.level < level3 {
		return nil
	}
	terms, err := a.sealTerms()
	if err != nil || len(terms) == 0 ||
		slices.ContainsFunc(terms, func(t *identity.SealTerm) bool { return t.Number == n }) {
		return err
	}
	return fmt.Errorf("%w: the value was not stored, because it was encrypted with data key %d, which the cluster no "+
		"longer has. Try again", identity.ErrPrecondition, n)
}

// forgetHolder withdraws the acknowledgements of a removed member. A successor of the same name has another disk.
func (a *applier) forgetHolder(member string) error {
	terms, err := a.sealTerms()
	if err != nil {
		return err
	}
	for _, t := range terms {
		i := slices.Index(t.Holders, member)
		if t.State != identity.SealPending || i < 0 {
			continue
		}
		t.Holders = slices.Delete(t.Holders, i, i+1)
		if err := a.storeSealTerm(t); err != nil {
			return err
		}
	}
	return nil
}

// SealTerms returns the data keys of the seal that the cluster knows of, by number.
func (s *Store) SealTerms() []identity.SealTerm { return sealTermTable.readAll(s) }

// PutSealTerm announces a data key by its number (from 1 on) and key ID (16 bytes). The term is pending until every
// member has the key. It returns ErrPrecondition if another term is pending or the number is not the highest. Repeating
// it while the term is pending is no error.
func (w *Writer) PutSealTerm(ctx context.Context, now time.Time, number uint32, keyID []byte) error {
	if err := checkSealTerm(number, keyID); err != nil {
		return err
	}
	return w.do(ctx, putSealTerm, now, putSealTermData{Number: number, KeyID: keyID})
}

// AckSealTerm records that the member holds the term's key. The caller must first compare the key ID with this member's
// state. It returns ErrNotFound for an unknown term or member, and changes nothing if the term is no longer pending.
func (w *Writer) AckSealTerm(ctx context.Context, number uint32, member string) error {
	for _, t := range w.store.SealTerms() {
		if t.Number == number {
			return w.do(ctx, ackSealTerm, time.Time{}, ackSealTermData{Number: number, KeyID: t.KeyID, Member: member})
		}
	}
	return fmt.Errorf("%w: seal term %d", identity.ErrNotFound, number)
}

// ActivateSealTerm activates a pending term and retires the previous one. It returns ErrPrecondition, with their names,
// if members have not acknowledged the key.
func (w *Writer) ActivateSealTerm(ctx context.Context, number uint32) error {
	return w.do(ctx, activateSealTerm, time.Time{}, sealTermData{number})
}

// DropSealTerms drops all of the terms or none. It returns ErrPrecondition if one is active or a value is sealed under
// it.
func (w *Writer) DropSealTerms(ctx context.Context, numbers ...uint32) error {
	return w.do(ctx, dropSealTerms, time.Time{}, sealTermsData{numbers})
}
