package transit

import (
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"

	"countersign.io/countersign/identity"
)

// Limits, in bytes.
const (
	MaxInput   = 64 << 10 // a plaintext, or what is signed
	MaxContext = 4 << 10
	MaxRandom  = 4 << 10
	MaxText    = 88 << 10 // an output, with room for the ciphertext of MaxInput bytes
)

const (
	kindCiphertext = "enc"
	kindSignature  = "sig"
	kindHMAC       = "hmac"

	saltBytes        = 16
	fingerprintBytes = 16
)

// Random returns n random bytes.
func Random(n uint32) ([]byte, error) {
	if n == 0 || n > MaxRandom {
		return nil, fmt.Errorf("%w: cannot generate %d random bytes. Ask for 1 to %d",
			identity.ErrInvalid, n, MaxRandom)
	}
	return randomBytes(int(n)), nil
}

// Encrypt encrypts with the newest version. Decrypt needs the same context, which may be empty.
func (k *Key) Encrypt(plaintext, context []byte) (string, error) {
	if err := k.check("encrypt", k.signers == nil, plaintext, context); err != nil {
		return "", err
	}
	n, salt := k.Newest(), randomBytes(saltBytes)
	aead, err := k.aead(n, salt)
	if err != nil {
		return "", err
	}
	return format(kindCiphertext, n, aead.Seal(salt, nil, plaintext, k.associated(n, context))), nil
}

// Decrypt returns the plaintext, and the version that encrypted it.
func (k *Key) Decrypt(ciphertext string, context []byte) ([]byte, uint32, error) {
	if err := k.check("decrypt", k.signers == nil, nil, context); err != nil {
		return nil, 0, err
	}
	kind, n, raw, ok := parse(ciphertext)
	if !ok || kind != kindCiphertext || len(raw) < saltBytes {
		return nil, 0, fmt.Errorf("%w: the input is not a ciphertext. Pass the output of encrypt, which has the form "+
			"cs:enc:vN:BASE64",
			identity.ErrInvalid)
	}
	if err := k.checkVersion(n); err != nil {
		return nil, 0, err
	}
	aead, err := k.aead(n, raw[:saltBytes])
	if err != nil {
		return nil, 0, err
	}
	plaintext, err := aead.Open(nil, nil, raw[saltBytes:], k.associated(n, context))
	if err != nil {
		return nil, 0, fmt.Errorf("%w: transit key %s cannot decrypt the ciphertext. It was altered, or was "+
			"encrypted with another key or context", identity.ErrInvalid, k.name)
	}
	return plaintext, n, nil
}

// aead derives a key for one message. GCM with random nonces is safe for only 2^32 messages under one key, and members
// cannot count messages without writing to Raft.
func (k *Key) aead(n uint32, salt []byte) (cipher.AEAD, error) {
	key, err := hkdf.Expand(sha256.New, k.version(n).Key, "countersign transit message key "+string(salt), keyBytes)
	if err != nil {
		return nil, fmt.Errorf("deriving a message key: %w", err)
	}
	defer clear(key)
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("deriving a message key: %w", err)
	}
	return cipher.NewGCMWithRandomNonce(block)
}

// Fingerprint identifies the key material of a version between Oldest and Newest, and reveals nothing about it. The
// version's number does not identify it: numbers repeat after a key is created again, or restored from a backup.
func (k *Key) Fingerprint(n uint32) ([]byte, error) {
	out, err := hkdf.Expand(sha256.New, k.version(n).Key, "countersign transit fingerprint", fingerprintBytes)
	if err != nil {
		return nil, fmt.Errorf("deriving the fingerprint of transit key %s: %w", k.name, err)
	}
	return out, nil
}

func (k *Key) associated(n uint32, context []byte) []byte {
	ad := binary.BigEndian.AppendUint32([]byte("countersign transit"), n)
	for _, field := range []string{k.trustDomain, k.name, string(context)} {
		ad = append(binary.BigEndian.AppendUint32(ad, uint32(len(field))), field...)
	}
	return ad
}

// Sign signs with the newest version. It adds nothing to the input, so that anybody can verify with the public key.
func (k *Key) Sign(input []byte) (string, error) {
	if err := k.check("sign", k.signers != nil, input, nil); err != nil {
		return "", err
	}
	var hash crypto.Hash
	if k.Type() == ECDSAP256 {
		hash = crypto.SHA256
	}
	signature, err := crypto.SignMessage(k.signer(k.Newest()), rand.Reader, input, hash)
	if err != nil {
		return "", fmt.Errorf("signing with transit key %s: %w", k.name, err)
	}
	return format(kindSignature, k.Newest(), signature), nil
}

// HMAC returns the HMAC-SHA256 under the newest version.
func (k *Key) HMAC(input []byte) (string, error) {
	if err := k.check("hmac", true, input, nil); err != nil {
		return "", err
	}
	return format(kindHMAC, k.Newest(), k.mac(k.Newest(), input)), nil
}

func (k *Key) mac(n uint32, input []byte) []byte {
	h := hmac.New(sha256.New, k.version(n).HMAC)
	h.Write(input)
	return h.Sum(nil)
}

// Verify checks a signature or an HMAC, and returns the version that it names.
func (k *Key) Verify(input []byte, proof string) (bool, uint32, error) {
	kind, n, raw, ok := parse(proof)
	if !ok || kind != kindSignature && kind != kindHMAC {
		return false, 0, fmt.Errorf(
			"%w: the value to verify is neither a signature (cs:sig:vN:BASE64) nor an HMAC (cs:hmac:vN:BASE64)",
			identity.ErrInvalid)
	}
	if err := k.check("verify signatures", kind == kindHMAC || k.signers != nil, input, nil); err != nil {
		return false, 0, err
	}
	if err := k.checkVersion(n); err != nil {
		return false, 0, err
	}
	if kind == kindHMAC {
		return hmac.Equal(raw, k.mac(n, input)), n, nil
	}
	switch public := k.signer(n).Public().(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(public, input, raw), n, nil
	case *ecdsa.PublicKey:
		digest := sha256.Sum256(input)
		return ecdsa.VerifyASN1(public, digest[:], raw), n, nil
	}
	return false, n, nil
}

func (k *Key) check(operation string, able bool, input, context []byte) error {
	switch {
	case !able:
		return fmt.Errorf("%w: transit key %s is of type %s, which cannot %s. Use a key of another type",
			identity.ErrInvalid, k.name, k.Type(), operation)
	case len(input) > MaxInput:
		return fmt.Errorf("%w: the input is too large (%d bytes, the limit is %d). For large data, encrypt a data "+
			"key or sign a digest instead",
			identity.ErrInvalid, len(input), MaxInput)
	case len(context) > MaxContext:
		return fmt.Errorf("%w: the \"context\" parameter of the transit request is too large (%d bytes, the limit is "+
			"%d)",
			identity.ErrInvalid, len(context), MaxContext)
	}
	return nil
}

func (k *Key) checkVersion(n uint32) error {
	switch {
	case n < k.Minimum():
		return fmt.Errorf("%w: the input was created with version %d of transit key %s, but the key's minimum "+
			"version is %d",
			identity.ErrPrecondition, n, k.name, k.Minimum())
	case n > k.Newest():
		return fmt.Errorf("%w: transit key %s has no version %d on this member. The newest version is %d",
			identity.ErrNotFound, k.name, n, k.Newest())
	}
	return nil
}

// VersionOf returns the version that a ciphertext, signature or HMAC names, or 0 if the text is none of them.
func VersionOf(text string) uint32 {
	_, n, _, _ := parse(text)
	return n
}

func format(kind string, n uint32, raw []byte) string {
	return fmt.Sprintf("cs:%s:v%d:%s", kind, n, base64.StdEncoding.EncodeToString(raw))
}

// parse accepts only what format writes, apart from white space around it, which files and shells add.
func parse(text string) (kind string, n uint32, raw []byte, ok bool) {
	if len(text) > MaxText {
		return "", 0, nil, false
	}
	text = strings.TrimSpace(text)
	parts := strings.SplitN(text, ":", 4)
	if len(parts) != 4 {
		return "", 0, nil, false
	}
	number, err := strconv.ParseUint(strings.TrimPrefix(parts[2], "v"), 10, 32)
	if err != nil || number == 0 {
		return "", 0, nil, false
	}
	raw, err = base64.StdEncoding.DecodeString(parts[3])
	if err != nil || format(parts[1], uint32(number), raw) != text {
		return "", 0, nil, false
	}
	return parts[1], uint32(number), raw, true
}
