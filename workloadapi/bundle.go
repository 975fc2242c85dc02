package workloadapi

import (
	"countersign.io/countersign/api/bundledoc"
	"countersign.io/countersign/identity"
)

// MarshalBundle is the bundle's SPIFFE document: X.509 and JWT authorities, sequence and refresh hint. It is
// the same bytes for the same bundle. The Workload API serves its JWT keys only.
func MarshalBundle(b *identity.Bundle) ([]byte, error) { return bundledoc.Marshal(b) }
