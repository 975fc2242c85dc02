//go:build cgo

package hsm

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/miekg/pkcs11"
)

const (
	nonceBytes = 12
	tagBits    = 128
	tagBytes   = tagBits / 8
)

// encrypt encrypts by AES-GCM, and returns the nonce that the token used.
//
// Most tokens use the caller's nonce. Those that generate their own differ in the input they require and in how they
// return it:
//
//   - AWS CloudHSM refuses a nonce that is not zero, and writes its own over it.
//   - A Thales Luna in FIPS mode wants none, or overlooks ours, and appends its own to the ciphertext; a ProtectServer
//     appends whichever it took.
//
// So encrypt tries a random nonce, then zeros, then no nonce, until the result decrypts.
func (s *session) encrypt(h pkcs11.ObjectHandle, plaintext, ad []byte) (nonce, body []byte, err error) {
	random := make([]byte, nonceBytes)
	rand.Read(random)
	var errs []error
	for _, ours := range [][]byte{random, make([]byte, nonceBytes), nil} {
		nonce, body, err := s.encryptWith(h, ours, plaintext, ad)
		if err == nil {
			return nonce, body, nil
		}
		if hasCode(err, pkcs11.CKR_KEY_TYPE_INCONSISTENT) || hasCode(err, pkcs11.CKR_KEY_FUNCTION_NOT_PERMITTED) {
			return nil, nil, fmt.Errorf("%w: key %s of %s cannot be used for AES-GCM: %w",
				ErrKeyType, s.uri.key(), s.uri.token(), err)
		}
		if len(errs) == 0 || errs[len(errs)-1].Error() != err.Error() {
			errs = append(errs, err)
		}
	}
	return nil, nil, fmt.Errorf(
		"%w: AES-GCM encryption in %s failed with every nonce format (%w). Check that the HSM supports AES-GCM",
		ErrToken, s.uri.token(), errors.Join(errs...))
}

// encryptWith passes one nonce to the token, and finds the nonce that the token used by decrypting the result.
func (s *session) encryptWith(h pkcs11.ObjectHandle, ours, plaintext, ad []byte) (nonce, body []byte, err error) {
	params := pkcs11.NewGCMParams(ours, ad, tagBits)
	defer params.Free()
	if err := s.ctx.EncryptInit(s.handle, []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_AES_GCM, params)},
		h); err != nil {
		return nil, nil, err
	}
	out, err := s.ctx.Encrypt(s.handle, plaintext)
	if err != nil {
		return nil, nil, err
	}
	type sealed struct{ nonce, body []byte }
	found := []sealed{{params.IV(), out}}
	// the output includes the nonce, at one of its ends
	if more := len(out) - len(plaintext) - tagBytes; more > 0 && more <= 255 {
		found = []sealed{{out[len(out)-more:], out[:len(out)-more]}, {out[:more], out[more:]}}
	}
	var last error
	for _, f := range found {
		// A token that uses our zeros as the nonce would reuse it, which reveals the plaintext and GCM's authentication
		// key.
		if len(bytes.Trim(f.nonce, "\x00")) == 0 {
			last = errors.New("the PKCS#11 token did not return the AES-GCM nonce, or used an all-zero nonce, so it " +
				"cannot encrypt safely")
			continue
		}
		plain, err := s.decrypt(h, f.nonce, f.body, ad)
		same := bytes.Equal(plain, plaintext)
		clear(plain)
		if err == nil && same || errors.Is(err, ErrDenied) && len(found) == 1 {
			return f.nonce, f.body, nil
		}
		last = fmt.Errorf("the PKCS#11 token cannot decrypt the data that it just encrypted: %w", err)
	}
	return nil, nil, last
}

// decrypt reverses encrypt. The error wraps ErrOpen if the token rejects the ciphertext.
func (s *session) decrypt(h pkcs11.ObjectHandle, nonce, body, ad []byte) ([]byte, error) {
	params := pkcs11.NewGCMParams(nonce, ad, tagBits)
	defer params.Free()
	if err := s.ctx.DecryptInit(s.handle, []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_AES_GCM, params)},
		h); err != nil {
		if hasCode(err, pkcs11.CKR_KEY_FUNCTION_NOT_PERMITTED) {
			return nil, fmt.Errorf("%w: key %s of %s: %w", ErrDenied, s.uri.key(), s.uri.token(), err)
		}
		return nil, fmt.Errorf("%w: decrypting in %s: %w", ErrToken, s.uri.token(), err)
	}
	plain, err := s.ctx.Decrypt(s.handle, body)
	switch {
	case err == nil:
		return plain, nil
	case hasCode(err, pkcs11.CKR_DEVICE_ERROR), hasCode(err, pkcs11.CKR_DEVICE_REMOVED),
		hasCode(err, pkcs11.CKR_DEVICE_MEMORY), hasCode(err, pkcs11.CKR_HOST_MEMORY),
		hasCode(err, pkcs11.CKR_TOKEN_NOT_PRESENT), hasCode(err, pkcs11.CKR_SESSION_CLOSED),
		hasCode(err, pkcs11.CKR_SESSION_HANDLE_INVALID), hasCode(err, pkcs11.CKR_USER_NOT_LOGGED_IN):
		return nil, fmt.Errorf("%w: decrypting in %s: %w", ErrAway, s.uri.token(), err)
	}
	// Tokens return different errors for a wrong tag. SoftHSM returns a general error.
	return nil, fmt.Errorf("%w: key %s of %s: %w", ErrOpen, s.uri.key(), s.uri.token(), err)
}
