// Package node implements node attestation: an agent proves at first contact which node it is, and the cluster makes a
// record of it. kinds.go has the table of kinds. Each kind has a file with its Prover and its Verifier, and
// docs/dev/EXTENDING.md says how to add one.
//
// Join tokens, and the lasting keys with which their agents return, are the cluster's own secrets rather than evidence
// from outside. This package has their formats and proofs, and server/identities/admission checks them against the
// store.
package node

import (
	"context"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
)

// Prover is the agent's half of a kind.
type Prover interface {
	// Prove returns the evidence for an SVID with publicKey (PKIX, DER), which the agent adds to the message. It must
	// read the evidence again at each call. The Responder is nil for a kind without a challenge.
	Prove(ctx context.Context, publicKey []byte) (*nodev1.AttestRequest_Begin, Responder, error)
	// String names the evidence in logs and errors. It must not show a secret.
	String() string
}

// Responder answers a member's challenge.
type Responder func(challenge []byte) ([]byte, error)

// Verifier is the member's half of a kind. The member checks bans, audits, stores the agent and signs its SVID.
type Verifier interface {
	Kind() Kind
	// Verify must return only what the evidence proves. It runs concurrently and for anonymous callers, so it must
	// limit the size of what it parses and end with ctx. Its errors must wrap those of package identity. They reach
	// the caller and the audit log, so they must not quote a secret.
	Verify(ctx context.Context, r Request) (Facts, error)
}

// Request is one attempt to attest.
type Request struct {
	// Begin holds the evidence, and the public key of the requested SVID. A proof should cover that key, so that it is
	// useless to whoever relays it.
	Begin *nodev1.AttestRequest_Begin
	// Challenge sends bytes to the agent and returns its response. An agent answers one challenge.
	Challenge func([]byte) ([]byte, error)
	Now       func() time.Time
}

// Facts are what evidence proves about a node.
type Facts struct {
	// Name is the last segments of the agent's SPIFFE ID. Bans go by it, so a node must not be able to choose it.
	Name []string
	// Selectors each begin with the kind's SelectorPrefix.
	Selectors []string
	// KubeCluster and KubeNode name the Kubernetes node for whose pods the agent may speak, if any.
	KubeCluster, KubeNode string
	// KubeAccount is NAMESPACE/NAME of the agent's service account, if its admission rests on one.
	KubeAccount string
	// Hostname is the machine's name for listings, if the evidence has one besides its node or common name.
	Hostname string
	// Provider, ProviderSince and Key are set for a cloud instance: see identity.Agent.
	Provider      string
	ProviderSince uint64
	Key           []byte
}

// OtherEvidence returns the message for a kind that has no field of its own.
func OtherEvidence(kind string, data []byte) *nodev1.AttestRequest_Begin {
	return &nodev1.AttestRequest_Begin{Evidence: &nodev1.AttestRequest_Begin_Other{
		Other: &nodev1.AttestRequest_Evidence{Kind: kind, Data: data},
	}}
}

// EvidenceKind returns the kind that a message claims, or EvidenceLasting. It is empty if there is no evidence.
func EvidenceKind(begin *nodev1.AttestRequest_Begin) string {
	switch begin.GetEvidence().(type) {
	case *nodev1.AttestRequest_Begin_JoinToken:
		return KindJoin
	case *nodev1.AttestRequest_Begin_KubeToken:
		return KindKube
	case *nodev1.AttestRequest_Begin_X509Pop:
		return KindX509Pop
	case *nodev1.AttestRequest_Begin_Lasting:
		return EvidenceLasting
	}
	return begin.GetOther().GetKind()
}
