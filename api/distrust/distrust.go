// Package distrust remembers the keys of authorities that were revoked as compromised. Each member and agent keeps its
// own list outside the replicated state, because restoring an older backup takes that state back to before the
// revocation. The lists of members' clients also hold every authority that was revoked below an upstream: see
// BelowUpstream.
package distrust

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

// FileName is the list's name in a member's or an agent's folder, and beside a published bundle.
const FileName = "compromised.json"

const (
	// maxKeys bounds the list. Beyond it the oldest key is forgotten.
	maxKeys     = 1024
	maxFile     = 1 << 20
	fileVersion = 1
)

// List holds the SHA-256 hashes of public keys in PKIX DER. A key is not identified by its ID or certificate, because
// its thief can make others. The zero value is empty, and so is a nil List, which ignores additions. It is safe for
// concurrent use.
type List struct {
	mu     sync.Mutex
	hashes [][]byte // oldest first; replaced, never changed
}

type file struct {
	Version int      `json:"version"`
	Hashes  [][]byte `json:"sha256"`
}

// Compromised reports whether an authority was revoked after a taint. An ordinary rotation revokes without one.
func Compromised(a identity.Authority) bool {
	return a.State == identity.AuthorityRevoked && !a.TaintedAt.IsZero()
}

// Advice returns the commands that end the trust in a compromised authority.
func Advice(a identity.Authority) string {
	which := "--kind " + string(a.Kind) + " -- " + a.ID // a key ID may begin with a hyphen
	switch a.State {
	case identity.AuthorityActive:
		return "countersign authority taint --now --use-deadline 10s --kind " + string(a.Kind)
	case identity.AuthorityRetiring:
		return "countersign bundle taint " + which + " && countersign bundle revoke --force " + which
	}
	return "countersign bundle revoke --force " + which
}

// Hash returns the list's name for a public key in PKIX DER.
func Hash(publicKey []byte) []byte {
	sum := sha256.Sum256(publicKey)
	return sum[:]
}

func contains(hashes [][]byte, hash []byte) bool {
	return slices.ContainsFunc(hashes, func(h []byte) bool { return bytes.Equal(h, hash) })
}

// Hashes returns the list. The caller must not change it.
func (l *List) Hashes() [][]byte {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.hashes
}

// Has reports whether a public key in PKIX DER is on the list.
func (l *List) Has(publicKey []byte) bool { return contains(l.Hashes(), Hash(publicKey)) }

// HasCertificate reports whether the certificate's key is on the list.
func (l *List) HasCertificate(c *x509.Certificate) bool { return l.Has(c.RawSubjectPublicKeyInfo) }

// Add adds hashes, and reports whether any was new. It ignores values of the wrong length.
func (l *List) Add(hashes ...[]byte) (changed bool) {
	if l == nil {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	all := slices.Clip(l.hashes)
	for _, h := range hashes[max(0, len(hashes)-maxKeys):] {
		if len(h) == sha256.Size && !contains(all, h) {
			all, changed = append(all, h), true
		}
	}
	l.hashes = all[max(0, len(all)-maxKeys):]
	return changed
}

// BelowUpstream returns the hashes of the revoked authorities that an upstream signed, tainted or not. Their root stays
// in the bundle, so only this list keeps them from posing as members.
func BelowUpstream(authorities []identity.Authority) (hashes [][]byte) {
	for _, a := range authorities {
		if a.State == identity.AuthorityRevoked && len(a.Roots) > 0 {
			hashes = append(hashes, Hash(a.PublicKey))
		}
	}
	return hashes
}

// Learn adds the keys of the compromised authorities, and returns the hashes to pass on to agents and downstream
// clusters: the list and BelowUpstream. An upstream's key is withheld while a trusted authority still chains to it:
// agents would refuse the members, and so never receive the root that replaces it.
func (l *List) Learn(authorities []identity.Authority) [][]byte {
	var above [][]byte
	for _, a := range authorities {
		if a.State.Vouched() && len(a.Roots) > 0 {
			above = append(append(above, a.Roots[0]), a.Chain...)
		}
		if Compromised(a) {
			l.Add(Hash(a.PublicKey))
		}
	}
	out := slices.Clone(l.Hashes())
	for _, h := range BelowUpstream(authorities) {
		if !contains(out, h) {
			out = append(out, h)
		}
	}
	if len(out) == 0 {
		return nil
	}
	for _, der := range above {
		if c, err := x509.ParseCertificate(der); err == nil {
			needed := Hash(c.RawSubjectPublicKeyInfo)
			out = slices.DeleteFunc(out, func(h []byte) bool { return bytes.Equal(h, needed) })
		}
	}
	return out
}

// Revived returns the authorities that are trusted although their keys are on the list.
func (l *List) Revived(authorities []identity.Authority) (out []identity.Authority) {
	for _, a := range authorities {
		if a.State.Vouched() && l.Has(a.PublicKey) {
			out = append(out, a)
		}
	}
	return out
}

// Roots returns the certificates (DER) whose keys are not on the list.
func (l *List) Roots(certs [][]byte) [][]byte {
	if len(l.Hashes()) == 0 {
		return certs
	}
	return slices.DeleteFunc(slices.Clone(certs), func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err == nil && l.HasCertificate(c)
	})
}

// Filter returns a bundle without the keys on the list, or b itself if it has none of them.
func (l *List) Filter(b *identity.Bundle) *identity.Bundle {
	out := *b
	out.X509, out.JWT = l.Roots(b.X509), maps.Clone(b.JWT)
	maps.DeleteFunc(out.JWT, func(_ string, key []byte) bool { return l.Has(key) })
	if theirs := b.FromSPIRE; theirs != nil { // after a restore, a key of ours in SPIRE's bundle may count as SPIRE's
		clean := l.Filter(&identity.Bundle{X509: theirs.X509, JWT: theirs.JWT})
		if len(clean.X509) != len(theirs.X509) || len(clean.JWT) != len(theirs.JWT) {
			out.FromSPIRE = &identity.SPIREKeys{X509: clean.X509, JWT: clean.JWT}
		}
	}
	if len(out.X509) == len(b.X509) && len(out.JWT) == len(b.JWT) && out.FromSPIRE == b.FromSPIRE {
		return b
	}
	return &out
}

// Load adds the keys of a file. A missing file is an empty list.
func (l *List) Load(path string) error {
	raw, err := durable.ReadPrivateFile(path, maxFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var hashes [][]byte
	if err == nil {
		hashes, err = decode(raw)
	}
	if err != nil {
		return fmt.Errorf("cannot read the list of compromised keys in %s (%w). Make sure that this user owns the "+
			"file and that its mode is 0600, or replace it with a copy from another member or agent", path, err)
	}
	l.Add(hashes...)
	return nil
}

func decode(raw []byte) ([][]byte, error) {
	var f file
	if err := durable.DecodeJSON(raw, &f, fileVersion); err != nil {
		return nil, err
	}
	return f.Hashes, nil
}

// Encode returns the contents of a list's file.
func Encode(hashes [][]byte) []byte {
	raw, _ := json.Marshal(file{fileVersion, hashes}) // numbers and bytes cannot fail
	return raw
}

// ReadBeside returns the list that is published in the folder of a bundle's file, or nothing if there is none. Unlike
// the file of Load, it is public and may be a link, as in a mounted ConfigMap.
func ReadBeside(bundleFile string) ([][]byte, error) {
	path := filepath.Join(filepath.Dir(bundleFile), FileName)
	raw, err := input.ReadFile(path, maxFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	var hashes [][]byte
	if err == nil {
		raw, err = textfile.Value(raw)
	}
	if err == nil {
		hashes, err = decode(raw)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the list of revoked keys in %s (%v). Copy the file again from the "+
			"same source as the trust bundle",
			identity.ErrInvalid, path, err)
	}
	return hashes, nil
}

// CheckChains returns revocation.ErrAuthority unless one of a peer's verified chains has no key of the list.
func (l *List) CheckChains(chains [][]*x509.Certificate) error {
	for _, chain := range chains {
		if !slices.ContainsFunc(chain, l.HasCertificate) {
			return nil
		}
	}
	return revocation.ErrAuthority
}

// Save adds the list to a file. It leaves a file that it cannot read unchanged, because that may hold other keys. Calls
// for one path must not overlap.
func (l *List) Save(path string) error {
	hashes := l.Hashes()
	if len(hashes) == 0 {
		return nil
	}
	var saved List
	if err := saved.Load(path); err != nil || !saved.Add(hashes...) {
		return err
	}
	if err := durable.WriteFile(path, Encode(saved.Hashes()), 0o600); err != nil {
		return fmt.Errorf("saving the compromised keys: %w", err)
	}
	return nil
}
