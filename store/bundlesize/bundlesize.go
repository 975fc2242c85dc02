// Package bundlesize measures the bundles of federated trust domains, and holds their limits at each feature level.
package bundlesize

import (
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/store/featurelevel"
)

// The limits of one bundle from featurelevel.LargeFederatedBundles on. They are those of a migration, because the
// largest bundles come from SPIRE, where each server publishes keys of its own.
const (
	MaxKeys  = identity.MaxSPIREKeys // roots, and JWT keys likewise
	MaxBytes = identity.MaxSPIREKeyBytes
)

// MaxTotal limits the sum of Share over all federations. It is the same at every level, because a workload may get all
// bundles in one message, and gRPC clients accept 4 MiB by default. Released agents also limit their state file.
const MaxTotal = identity.MaxFederations * identity.MaxFederatedBytes

// MaxTotalPostQuantum replaces MaxTotal while an X.509 authority has an ML-DSA key. Each of a workload's 64 SVIDs
// repeats our own roots in that message, which takes up to the other 2 MiB.
const MaxTotalPostQuantum = 2 << 20

// TotalBeside returns the limit for the sum of Share in a cluster with these authorities.
func TotalBeside(authorities []identity.Authority) int {
	for _, a := range authorities {
		if a.Kind == identity.AuthorityX509 && a.State.Vouched() && a.Algorithm().PostQuantum() {
			return MaxTotalPostQuantum
		}
	}
	return MaxTotal
}

// Size is the size of a bundle, or a limit for it.
type Size struct{ Roots, JWTKeys, Bytes int }

// Of measures a bundle's roots and JWT keys.
func Of(roots [][]byte, jwt map[string][]byte) Size {
	s := Size{Roots: len(roots), JWTKeys: len(jwt)}
	for _, der := range roots {
		s.Bytes += len(der)
	}
	for kid, der := range jwt {
		s.Bytes += len(kid) + len(der)
	}
	return s
}

// Largest returns the limit of the newest feature level.
func Largest() Size { return Size{MaxKeys, MaxKeys, MaxBytes} }

// Original returns the limit below the feature level LargeFederatedBundles.
func Original() Size {
	return Size{identity.MaxFederatedX509, identity.MaxFederatedJWT, identity.MaxFederatedBytes}
}

// LimitAt returns the limit at a feature level.
func LimitAt(level uint32) Size {
	if level < featurelevel.LargeFederatedBundles {
		return Original()
	}
	return Largest()
}

// Exceeds reports whether any part of s is above the limit.
func (s Size) Exceeds(limit Size) bool {
	return s.Roots > limit.Roots || s.JWTKeys > limit.JWTKeys || s.Bytes > limit.Bytes
}

// Nears reports whether any part of s is above 80% of the limit.
func (s Size) Nears(limit Size) bool {
	return s.Exceeds(Size{limit.Roots * 4 / 5, limit.JWTKeys * 4 / 5, limit.Bytes * 4 / 5})
}

func (s Size) String() string {
	return fmt.Sprintf("%s, %s and %d bytes",
		prose.Count(s.Roots, "root", "roots"), prose.Count(s.JWTKeys, "JWT key", "JWT keys"), s.Bytes)
}

// Share returns how much of MaxTotal a federation takes. Each one reserves the original limit, so that other partners
// cannot block the rotation of an ordinary bundle by publishing large ones.
func Share(f *identity.Federation) int {
	if f.Bundle == nil {
		return identity.MaxFederatedBytes
	}
	return max(identity.MaxFederatedBytes, Of(f.Bundle.X509, f.Bundle.JWT).Bytes)
}
