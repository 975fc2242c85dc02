package workloadapi

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/protocol/bundledoc"
)

// MarshalBundle is the bundle's SPIFFE document: X.509 and JWT authorities, sequence and refresh hint. It is
// the same bytes for the same bundle. The Workload API serves its JWT keys only.
func MarshalBundle(b *identity.Bundle) ([]byte, error) { return bundledoc.Marshal(b) }
