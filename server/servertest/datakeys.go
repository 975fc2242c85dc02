package servertest

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"

	"countersign.io/countersign/store/seal"
)

// DataKeys is a member's keyring with a simulated disk. The member can crash before and after each write.
type DataKeys struct {
	Disk  []byte
	Local []byte // also on disk: a secret of the member's own, under some data key
	Ring  *seal.Keyring
	Dead  bool
	Steps int // until the member crashes; below 0: never

	saving sync.Mutex
}

// ErrCrash is the result of every action of a crashed member.
var ErrCrash = errors.New("the member is dead")

// step is a crash point. It runs before and after each durable write.
func (m *DataKeys) step() error {
	if m.Dead {
		return ErrCrash
	}
	if m.Steps == 0 {
		m.Dead = true
		return ErrCrash
	}
	m.Steps--
	return nil
}

// Lasting runs a durable write between two crash points.
func (m *DataKeys) Lasting(f func() error) error {
	if err := m.step(); err != nil {
		return err
	}
	if err := f(); err != nil {
		return err
	}
	return m.step()
}

func (m *DataKeys) KeyID(n uint32) ([]byte, bool) { return m.Ring.KeyID(n) }

func (m *DataKeys) Activate(n uint32) error { return m.Ring.Activate(n) }

func (m *DataKeys) save(edit func(*seal.Keyring) error) error {
	m.saving.Lock()
	defer m.saving.Unlock()
	c, err := seal.ParseKeyring(m.Ring.Plain())
	if err != nil {
		return err
	}
	if err := c.Activate(m.Ring.Active()); err != nil {
		return err
	}
	if err := edit(c); err != nil {
		return err
	}
	if err := m.Lasting(func() error { m.Disk = c.Plain(); return nil }); err != nil {
		return err
	}
	for _, n := range m.Ring.Terms() { // the very keyring changes, as a member's does
		now, _ := m.Ring.KeyID(n)
		if id, ok := c.KeyID(n); ok && bytes.Equal(id, now) {
			continue
		}
		if err := m.Ring.Drop(n); err != nil {
			return err
		}
	}
	_, err = m.Ring.Merge(c)
	return err
}

func (m *DataKeys) Generate(context.Context) (n uint32, id []byte, err error) {
	err = m.save(func(c *seal.Keyring) error { n, id, err = c.Generate(); return err })
	return n, id, err
}

func (m *DataKeys) Take(_ context.Context, plain []byte, number uint32, keyID []byte) (bool, error) {
	other, err := seal.ParseKeyring(plain)
	if err != nil {
		return false, err
	}
	if id, ok := other.KeyID(number); !ok || !bytes.Equal(id, keyID) {
		return false, nil
	}
	if err := other.Activate(number); err != nil {
		return false, err
	}
	for _, n := range other.Terms() {
		if n != number {
			if err := other.Drop(n); err != nil {
				return false, err
			}
		}
	}
	err = m.save(func(c *seal.Keyring) error {
		if _, ok := c.KeyID(number); ok {
			if err := c.Drop(number); err != nil {
				return err
			}
		}
		_, err := c.Merge(other)
		return err
	})
	return err == nil, err
}

func (m *DataKeys) Forget(_ context.Context, n uint32, keyID []byte) error {
	if id, ok := m.KeyID(n); !ok || !bytes.Equal(id, keyID) {
		return nil
	}
	return m.save(func(c *seal.Keyring) error { return c.Drop(n) })
}

// Retain seals the member's own secret anew before it drops a key.
func (m *DataKeys) Retain(_ context.Context, keep func(uint32) bool) error {
	gone := slices.DeleteFunc(m.Ring.Terms(), keep)
	if len(gone) == 0 {
		return nil
	}
	if m.Local != nil {
		plain, err := m.Ring.Open(m.Local, nil)
		if err != nil {
			return err
		}
		anew, err := m.Ring.Seal(plain, nil)
		if err != nil {
			return err
		}
		if err := m.Lasting(func() error { m.Local = anew; return nil }); err != nil {
			return err
		}
	}
	return m.save(func(c *seal.Keyring) error {
		for _, n := range gone {
			if err := c.Drop(n); err != nil {
				return err
			}
		}
		return nil
	})
}
