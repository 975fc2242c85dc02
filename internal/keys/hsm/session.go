//go:build cgo

package hsm

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/miekg/pkcs11"

	"countersign.io/countersign/internal/text/prose"
)

// Available says why this build cannot load a module. With cgo it can.
func Available() error { return nil }

// module is a loaded PKCS#11 module. It is never unloaded, see the package comment.
type module struct {
	ctx     *pkcs11.Ctx
	uri     URI
	timeout time.Duration
	refused atomic.Pointer[[sha256.Size]byte] // hash of the last refused PIN and its file's modification time
}

func load(u URI) (*module, error) {
	// The loader's own message is lost in pkcs11.New.
	if _, err := os.Stat(u.Module); err != nil {
		return nil, fmt.Errorf("%w: cannot access the PKCS#11 module (%w). Install it, or correct module-path in the "+
			"key URI", ErrToken, err)
	}
	ctx := pkcs11.New(u.Module)
	if ctx == nil {
		return nil, fmt.Errorf("%w: cannot load %s. Check that it is a PKCS#11 module built for this machine's "+
			"architecture", ErrToken, u.Module)
	}
	return &module{ctx: ctx, uri: u, timeout: operationTimeout}, nil
}

// session is one login to a token.
type session struct {
	*module
	slot   uint
	handle pkcs11.SessionHandle
}

// operationTimeout is how long a token may take over one operation, logging in included.
const operationTimeout = 20 * time.Second

// withTimeout runs f in a new logged-in session, with a timeout. A call into a module cannot be cancelled, but the
// caller must not hang with it. After a timeout f's result is discarded.
func withTimeout[T any](m *module, f func(*session) (T, error)) (T, error) {
	type result struct {
		value T
		err   error
	}
	done := make(chan result, 1)
	go func() {
		var r result
		r.err = m.withSession(func(s *session) (err error) {
			r.value, err = f(s)
			return err
		})
		done <- r
	}()
	timer := time.NewTimer(m.timeout)
	defer timer.Stop()
	select {
	case r := <-done:
		return r.value, r.err
	case <-timer.C:
		var none T
		return none, fmt.Errorf("%w: %s has not answered for %v", ErrAway, m.uri.token(), m.timeout)
	}
}

// withSession runs f in a session of its own that is logged in.
func (m *module) withSession(f func(*session) error) (err error) {
	if err := m.ctx.Initialize(); err != nil && !hasCode(err, pkcs11.CKR_CRYPTOKI_ALREADY_INITIALIZED) {
		return fmt.Errorf("%w: initialising %s: %w", ErrAway, m.uri.Module, err)
	}
	s := &session{module: m}
	if s.slot, err = m.findToken(); err != nil {
		return err
	}
	if s.handle, err = m.ctx.OpenSession(s.slot, pkcs11.CKF_SERIAL_SESSION|pkcs11.CKF_RW_SESSION); err != nil {
		return fmt.Errorf("%w: opening a session with %s: %w", ErrAway, m.uri.token(), err)
	}
	// Closing the last session logs out. An explicit logout would break concurrent sessions.
	defer func() {
		if e := m.ctx.CloseSession(s.handle); e != nil && err == nil {
			err = fmt.Errorf("%w: closing the session with %s: %w", ErrToken, m.uri.token(), e)
		}
	}()
	if err := s.login(); err != nil {
		return err
	}
	return f(s)
}

func hasCode(err error, code uint) bool {
	var e pkcs11.Error
	return errors.As(err, &e) && uint(e) == code
}

func (m *module) findToken() (uint, error) {
	slots, err := m.ctx.GetSlotList(true)
	if err != nil {
		return 0, fmt.Errorf("%w: listing the slots of %s: %w", ErrAway, m.uri.Module, err)
	}
	var found []uint
	others := false
	for _, slot := range slots {
		info, err := m.ctx.GetTokenInfo(slot)
		if err != nil {
			continue // another token's trouble
		}
		u := m.uri
		if info.Flags&pkcs11.CKF_TOKEN_INITIALIZED == 0 {
			continue
		}
		if u.Slot != nil && *u.Slot == slot || u.Token != "" && u.Token == info.Label ||
			u.Serial != "" && u.Serial == info.SerialNumber {
			found = append(found, slot)
		} else {
			others = true
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		kind := ErrAway
		if others { // the module works, so the URI is probably wrong
			kind = ErrToken
		}
		return 0, fmt.Errorf(
			"%w: module %s cannot find %s (%s checked). Check that the token is connected and initialised, and that "+
				"this user has read and write access. Some modules find a new token only after this program restarts",
			kind, m.uri.Module, m.uri.token(), prose.Count(len(slots), "slot", "slots"))
	}
	return 0, fmt.Errorf("%w: module %s has %d tokens that match %s. Select one with serial= in the key URI",
		ErrToken, m.uri.Module, len(found), m.uri.token())
}

func (s *session) login() error {
	info, err := s.ctx.GetTokenInfo(s.slot)
	if err != nil {
		return fmt.Errorf("%w: reading information about %s: %w", ErrAway, s.uri.token(), err)
	}
	if s.uri.PINSource == "" {
		if info.Flags&pkcs11.CKF_LOGIN_REQUIRED != 0 {
			return fmt.Errorf(
				"%w is missing, and %s requires a login. Put the PIN in a file with mode 0600, and add "+
					"pin-source=/path to the key URI",
				ErrPIN, s.uri.token())
		}
		return nil
	}
	file, err := os.Stat(s.uri.PINSource)
	if err != nil {
		return fmt.Errorf("%w cannot be read: pin-source: %w", ErrPIN, err)
	}
	refuse := func(err error) error { return &refusal{err, s.uri.PINSource, file} }
	pin, err := s.uri.ReadPIN()
	if err != nil {
		return err
	}
	defer clear(pin)
	sum := s.pinFingerprint(pin)
	if was := s.refused.Load(); was != nil && *was == sum {
		return refuse(fmt.Errorf("cannot log in to the HSM, because %w in %s was rejected earlier by %s. Write the "+
			"correct PIN to that file. The same PIN is not tried again, because repeated failures lock the token",
			ErrPIN, s.uri.PINSource, s.uri.token()))
	}
	err = s.ctx.Login(s.handle, pkcs11.CKU_USER, string(pin))
	switch {
	case err == nil || hasCode(err, pkcs11.CKR_USER_ALREADY_LOGGED_IN):
		return nil
	case hasCode(err, pkcs11.CKR_PIN_LOCKED):
		return fmt.Errorf("%w is locked after too many failed logins. Unlock %s with the vendor's tools",
			ErrPIN, s.uri.token())
	case hasCode(err, pkcs11.CKR_PIN_INCORRECT), hasCode(err, pkcs11.CKR_PIN_INVALID),
		hasCode(err, pkcs11.CKR_PIN_LEN_RANGE), hasCode(err, pkcs11.CKR_PIN_EXPIRED):
		s.refused.Store(&sum)
		if bytes.HasPrefix(pin, []byte("\ufeff")) {
			err = fmt.Errorf("%w; the file begins with a byte-order mark, so save it without one", err)
		}
		return refuse(fmt.Errorf("%w in %s was rejected by %s (%w). Write the correct PIN to the file",
			ErrPIN, s.uri.PINSource, s.uri.token(), err))
	case hasCode(err, pkcs11.CKR_USER_PIN_NOT_INITIALIZED):
		return fmt.Errorf("%w was never set, so %s has only a security officer PIN. Set a user PIN with the vendor's "+
			"tools", ErrPIN, s.uri.token())
	}
	return fmt.Errorf("%w: logging in to %s: %w", ErrAway, s.uri.token(), err)
}

// pinFingerprint returns a hash that changes whenever the PIN file is rewritten.
func (s *session) pinFingerprint(pin []byte) [sha256.Size]byte {
	text := slices.Clone(pin)
	if st, err := os.Stat(s.uri.PINSource); err == nil {
		text = binary.BigEndian.AppendUint64(text, uint64(st.ModTime().UnixNano()))
	}
	defer clear(text)
	return sha256.Sum256(text)
}

// find returns the objects of a class that have the URI's label and ID.
func (s *session) find(class uint) ([]pkcs11.ObjectHandle, error) {
	want := []*pkcs11.Attribute{pkcs11.NewAttribute(pkcs11.CKA_CLASS, class)}
	if s.uri.Object != "" {
		want = append(want, pkcs11.NewAttribute(pkcs11.CKA_LABEL, s.uri.Object))
	}
	if len(s.uri.ID) > 0 {
		want = append(want, pkcs11.NewAttribute(pkcs11.CKA_ID, s.uri.ID))
	}
	if err := s.ctx.FindObjectsInit(s.handle, want); err != nil {
		return nil, fmt.Errorf("%w: looking for key %s in %s: %w", ErrAway, s.uri.key(), s.uri.token(), err)
	}
	found, _, err := s.ctx.FindObjects(s.handle, 8)
	if e := s.ctx.FindObjectsFinal(s.handle); err == nil {
		err = e
	}
	if err != nil {
		return nil, fmt.Errorf("%w: looking for key %s in %s: %w", ErrAway, s.uri.key(), s.uri.token(), err)
	}
	return found, nil
}

// findOne returns the only matching key of the class. Its errors wrap ErrNoKey or ErrKeyType if there is no such key.
func (s *session) findOne(class uint) (pkcs11.ObjectHandle, error) {
	found, err := s.find(class)
	switch {
	case err != nil:
		return 0, err
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return 0, fmt.Errorf("%w: %s has %d keys that match %s. Select one with id= in the key URI",
			ErrKeyType, s.uri.token(), len(found), s.uri.key())
	}
	for _, other := range []uint{
		pkcs11.CKO_SECRET_KEY, pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_PUBLIC_KEY, pkcs11.CKO_CERTIFICATE, pkcs11.CKO_DATA,
	} {
		if found, err := s.find(other); err == nil && len(found) > 0 && other != class {
			return 0, fmt.Errorf("%w: key %s of %s is %s", ErrKeyType, s.uri.key(), s.uri.token(), className(other))
		}
	}
	return 0, fmt.Errorf("%w (looked for %s in %s). Correct the key URI, or restore the key from the token's backup",
		ErrNoKey, s.uri.key(), s.uri.token())
}

func className(class uint) string {
	switch class {
	case pkcs11.CKO_SECRET_KEY:
		return "a secret key"
	case pkcs11.CKO_PRIVATE_KEY, pkcs11.CKO_PUBLIC_KEY:
		return "a key pair"
	case pkcs11.CKO_CERTIFICATE:
		return "a certificate"
	}
	return "a data object"
}

// number reads a CK_ULONG attribute.
func (s *session) number(o pkcs11.ObjectHandle, attr uint) (uint, bool) {
	got, err := s.ctx.GetAttributeValue(s.handle, o, []*pkcs11.Attribute{pkcs11.NewAttribute(attr, nil)})
	if err != nil || len(got) != 1 {
		return 0, false
	}
	switch b := got[0].Value; len(b) {
	case 4:
		return uint(binary.NativeEndian.Uint32(b)), true
	case 8:
		return uint(binary.NativeEndian.Uint64(b)), true
	}
	return 0, false
}
