package keyfile

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
)

// fingerprintBytes is enough to tell one admin's keys apart. Nothing is granted for a matching fingerprint.
const fingerprintBytes = 8

// Fingerprint identifies a key without revealing it. It is the beginning of the HMAC-SHA256 of a fixed text under the
// key, in hex. States, files and join tokens hold it, so it never changes.
func Fingerprint(key []byte) string {
	h := hmac.New(sha256.New, key)
	h.Write([]byte("countersign/1|key fingerprint"))
	return hex.EncodeToString(h.Sum(nil)[:fingerprintBytes])
}

// IsFingerprint reports whether text has the form that Fingerprint returns.
func IsFingerprint(text string) bool {
	raw, err := hex.DecodeString(text)
	return err == nil && len(raw) == fingerprintBytes && hex.EncodeToString(raw) == text
}
