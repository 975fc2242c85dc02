// Package pubkeys reduces the CA file and the key set of a registration to what is public. Both are exported, and a
// provider's certificates are given to strangers, while the files at hand often hold a private key too.
//
// A stored record may hold the files as they came. Keys.Public is what may be served of such a record, and
// Keys.Cleaned is what the leader replaces it with. If that removes a private key, a note takes its place, so that
// countersign check can go on saying so. The note is a comment of the file's own format, which every release can read.
package pubkeys

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/telemetry/redact"
)

// The notes are stored, so they never change.
const (
	caNote   = "# A private key was removed from this file.\n"
	jwksNote = `{"private_key_removed":true,`
	// noCertificate keeps a CA file from becoming empty, which would mean the system's roots.
	noCertificate = "# This file has no certificate.\n"
)

// KeyLeftOut is the warning for a CA file with a private key.
const KeyLeftOut = "the CA file holds a private key, which was left out. Use a file with only certificates"

// Keys holds the fields of a provider or a kube cluster that come from files. Either may be empty.
type Keys struct{ CA, JWKS []byte }

// OfProvider returns the keys of a provider.
func OfProvider(p *identity.Provider) Keys { return Keys{p.CAPEM, p.JWKS} }

// OfKube returns the keys of a kube cluster.
func OfKube(k *identity.KubeCluster) Keys { return Keys{k.CAPEM, k.JWKS} }

// Equal compares the texts.
func (k Keys) Equal(o Keys) bool { return bytes.Equal(k.CA, o.CA) && bytes.Equal(k.JWKS, o.JWKS) }

// Accept returns what to store of new input. It refuses a CA file without a certificate, and a key set with a private
// key. Whether the key set is usable is for its verifier to say.
func (k Keys) Accept() (_ Keys, warnings []string, _ error) {
	if len(k.CA) > 0 {
		if _, err := certfile.Pool(k.CA); err != nil {
			return Keys{}, nil, fmt.Errorf("%w: cannot use the CA file: %v", identity.ErrInvalid, err)
		}
	}
	if _, private := publicSet(k.JWKS); private > 0 {
		return Keys{}, nil, fmt.Errorf("%w: %v", identity.ErrInvalid, PrivateKeyError(private))
	}
	if hasPrivateKey(k.CA) {
		warnings = []string{KeyLeftOut}
	}
	return k.Public(), warnings, nil
}

// Public returns the certificates that can be parsed, and the public members of the keys.
func (k Keys) Public() Keys {
	set, _ := publicSet(k.JWKS)
	return Keys{certificates(k.CA), set}
}

// Exposed reports whether a stored record holds a private key, or did before it was cleaned.
func (k Keys) Exposed() bool { return k.caExposed() || k.jwksExposed() }

func (k Keys) caExposed() bool { return bytes.HasPrefix(k.CA, []byte(caNote)) || hasPrivateKey(k.CA) }

func (k Keys) jwksExposed() bool {
	_, private := publicSet(k.JWKS)
	return private > 0 || bytes.HasPrefix(k.JWKS, []byte(jwksNote)) || redact.HasPrivateKey(string(k.JWKS))
}

// Cleaned is Public for a stored record, which stays Exposed.
func (k Keys) Cleaned() Keys {
	out := k.Public()
	if k.caExposed() {
		out.CA = slices.Concat([]byte(caNote), out.CA)
	}
	if rest, ok := bytes.CutPrefix(bytes.TrimSpace(out.JWKS), []byte("{")); ok && k.jwksExposed() {
		out.JWKS = slices.Concat([]byte(jwksNote), rest)
	}
	return out
}

// Replacing returns what to store of accepted keys in place of old. A change of another setting, or a repeated command,
// does not make anybody replace an exposed key, so the note stays as long as the public keys do.
func (k Keys) Replacing(old Keys) Keys {
	if old.Exposed() && k.Equal(old.Public()) {
		return old.Cleaned()
	}
	return k
}

func certificates(raw []byte) (out []byte) {
	raw = bytes.TrimPrefix(raw, []byte(caNote))
	blocks, _ := certfile.Blocks(raw) // what is damaged was never trusted
	for _, b := range blocks {
		if _, err := x509.ParseCertificate(b.Bytes); err == nil && b.Type == "CERTIFICATE" {
			out = append(out, pem.EncodeToMemory(&pem.Block{Type: b.Type, Bytes: b.Bytes})...)
		}
	}
	switch {
	case out != nil:
		return out
	case hasPrivateKey(raw):
		return []byte(noCertificate)
	}
	return raw // no verifier accepts it, and neither does Accept
}

// hasPrivateKey also finds a key that is damaged, commented out, in UTF-16, or printed by openssl -text.
func hasPrivateKey(raw []byte) bool {
	text := bytes.ReplaceAll(raw, []byte{0}, nil)
	return bytes.Contains(text, []byte("Private-Key:")) || bytes.Contains(text, []byte("Private-Lines:")) ||
		redact.HasPrivateKey(string(text))
}
