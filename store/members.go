package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// Members returns the members as registered, by ID.
func (s *Store) Members() []identity.Member {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.view.known != nil {
		return values(s.view.known.members)
	}
	return memberTable.list(s.view)
}

func (w *Writer) checkMember(m *identity.Member) error {
	errs := []error{checkName("member ID", m.ID)}
	if m.Address == "" || len(m.Address) > 512 {
		errs = append(errs,
			fmt.Errorf("%w: the address of member %s is empty or too long (%d bytes). Use HOST:PORT",
				identity.ErrInvalid, m.ID, len(m.Address)))
	}
	if len(m.Key) > 0 {
		_, err := identity.ParseLastingKey(m.Key)
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// PutMember registers a member or its new address. Its lasting key is taken if there is none on record: see
// AdmitMember.
func (w *Writer) PutMember(ctx context.Context, m identity.Member) error {
	if err := w.checkMember(&m); err != nil {
		return err
	}
	return w.do(ctx, putMember, time.Time{}, m)
}

// RemoveMember removes a member's registration, or returns ErrNotFound. Its audit log ends at now.
func (w *Writer) RemoveMember(ctx context.Context, id string, now time.Time) error {
	return w.do(ctx, removeMember, now, keyData{id})
}

// AdmitMember registers a newly admitted member with its persistent key, replacing any member of that name, whose audit
// log then ends at now.
func (w *Writer) AdmitMember(ctx context.Context, m identity.Member, now time.Time) error {
	if err := w.checkMember(&m); err != nil {
		return err
	}
	return w.do(ctx, admitMember, now, m)
}

func levelOfMember(m *identity.Member) uint32 {
	if len(m.Key) > 0 {
		return level3
	}
	return 1
}

func (a *applier) putMember(m *identity.Member) (any, error) {
	if err := checkKey("member ID", m.ID); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfMember(m), "a member's lasting key"); err != nil {
		return nil, err
	}
	old, err := memberTable.get(a.state, m.ID)
	if err != nil {
		return nil, err
	}
	if old != nil && len(old.Key) > 0 { // a caller that could replace the key could impersonate the member
		m.Key = old.Key
	}
	if old != nil && old.Address == m.Address && bytes.Equal(old.Key, m.Key) {
		return nil, nil
	}
	return nil, memberTable.save(a, m)
}

func (a *applier) removeMember(d *keyData) (any, error) {
	old, err := memberTable.get(a.state, d.Key)
	if err != nil {
		return nil, err
	}
	if old == nil {
		return nil, fmt.Errorf("%w: member %s", identity.ErrNotFound, d.Key)
	}
	if err := a.endAuditLog(old); err != nil {
		return nil, err
	}
	if err := memberTable.remove(a, d.Key); err != nil {
		return nil, err
	}
	return nil, a.forgetHolder(d.Key)
}

// admitMember replaces the whole record, because a newly admitted member has a different key from its predecessor of
// the same name.
func (a *applier) admitMember(m *identity.Member) (any, error) {
	if err := checkKey("member ID", m.ID); err != nil {
		return nil, err
	}
	old, err := memberTable.get(a.state, m.ID)
	if err != nil {
		return nil, err
	}
	if err := memberTable.save(a, m); err != nil {
		return nil, err
	}
	if old == nil || len(old.Key) == 0 || bytes.Equal(old.Key, m.Key) {
		return nil, nil
	}
	return nil, a.endAuditLog(old)
}
