package bundlesize

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/featurelevel"
)

// Excess returns the digests of the ML-DSA keys that a cluster at this level must leave out of b. They are large, and
// must not cost the classical keys their place. Those in the stored bundle, which may be nil, come first, because
// SVIDs may depend on them. Roots come before JWT keys.
func Excess(b, stored *identity.Bundle, level uint32, limit Size) (excess []string) {
	keys := b.PostQuantumKeys()
	if len(keys) == 0 || level < featurelevel.Algorithms {
		return keys
	}

	sizes := map[string]Size{} // several key IDs may have one key
	for _, der := range b.X509 {
		sizes[identity.KeyDigest(der)] = Size{Roots: 1, Bytes: len(der)}
	}
	for kid, der := range b.JWT {
		digest := identity.KeyDigest(der)
		sizes[digest] = sizes[digest].plus(Size{JWTKeys: 1, Bytes: len(kid) + len(der)})
	}

	classical := b.Without(keys)
	total := Of(classical.X509, classical.JWT)
	for _, digest := range slices.Concat(stored.PostQuantumKeys(), keys) {
		size, ok := sizes[digest]
		if !ok {
			continue
		}
		delete(sizes, digest)
		if next := total.plus(size); next.Exceeds(limit) {
			excess = append(excess, digest)
		} else {
			total = next
		}
	}
	return excess
}

// WhyExcess completes a sentence that says that ML-DSA keys were left out.
func WhyExcess(level uint32, limit Size) string {
	if level < featurelevel.Algorithms {
		return "storing ML-DSA keys needs feature level 11. Upgrade every member, and finish the upgrade"
	}
	return "the bundle would exceed its limits of " + limit.String()
}

func (s Size) plus(o Size) Size {
	return Size{s.Roots + o.Roots, s.JWTKeys + o.JWTKeys, s.Bytes + o.Bytes}
}
