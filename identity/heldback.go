package identity

import (
	"maps"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// One ML-DSA key in a JWKS or a bundle map makes Vault, and go-spiffe before 2.10, reject the whole document. A
// federated trust domain or SPIRE could thus break programs here that never talk to it. So their ML-DSA keys are
// stored, verify SVIDs and are handed out as DER and PEM, but stay out of JSON until an admin opts in.

// JSONRootsKey is the metadata key by which a caller of FetchX509Bundles asks for only the roots that it may write into
// a bundle map.
const JSONRootsKey = "countersign-json-roots"

// PostQuantumKeys returns the KeyDigest of each ML-DSA root, and then of each ML-DSA JWT key. b may be nil.
func (b *Bundle) PostQuantumKeys() (digests []string) {
	if b == nil {
		return nil
	}
	keys := slices.Clone(b.X509)
	for _, kid := range slices.Sorted(maps.Keys(b.JWT)) {
		keys = append(keys, b.JWT[kid])
	}
	for _, der := range keys {
		if IsPostQuantum(der) {
			digests = append(digests, KeyDigest(der))
		}
	}
	return digests
}

// Without returns the bundle without the roots and JWT keys that have these digests, or b itself if there are none.
func (b *Bundle) Without(digests []string) *Bundle {
	if len(digests) == 0 {
		return b
	}
	listed := func(der []byte) bool { return slices.Contains(digests, KeyDigest(der)) }
	out := *b
	out.X509, out.JWT = slices.DeleteFunc(slices.Clone(b.X509), listed), maps.Clone(b.JWT)
	maps.DeleteFunc(out.JWT, func(_ string, der []byte) bool { return listed(der) })
	return &out
}

// ForJSON returns the part of the bundle that programs may get as JSON Web Keys.
func (b *Bundle) ForJSON() *Bundle { return b.Without(b.HeldBack) }

// TrustBundle returns the stored bundle as workloads get it, or nil if there is none.
func (f *Federation) TrustBundle() *Bundle {
	td, err := spiffeid.TrustDomainFromString(f.TrustDomain)
	if err != nil || f.Bundle == nil {
		return nil
	}
	b := f.Bundle.Bundle(td)
	if !f.PublishMLDSA {
		b.HeldBack = b.PostQuantumKeys()
	}
	return b
}

// Keys returns SPIRE's keys as a bundle.
func (m *Migration) Keys() *Bundle {
	b := &Bundle{JWT: map[string][]byte{}}
	for _, r := range m.Roots {
		b.X509 = append(b.X509, r.Cert)
	}
	for _, k := range m.JWT {
		b.JWT[k.ID] = k.PublicKey
	}
	return b
}

// HeldBack returns the digests of SPIRE's keys that stay out of JSON. m may be nil.
func (m *Migration) HeldBack() []string {
	if !m.Active() || m.PublishMLDSA {
		return nil
	}
	return m.Keys().PostQuantumKeys()
}
