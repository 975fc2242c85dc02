package api

import (
	"crypto"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"regexp"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// Limits of the messages about rules and traffic that an agent sends.
const (
	MaxProofs        = 3    // of one message
	MaxReportTraffic = 128  // counts of one report
	MaxDestinations  = 4096 // that one agent subscribes to
)

// Rules is the complete set of one destination, as an agent holds it. It is immutable.
type Rules struct {
	Position
	Digest     []byte
	Parts      [][]byte  // each an encoded meshv1.RuleSet with only rules
	ValidUntil time.Time // zero: withdrawn, because the agent has no room for the rules
}

// Position is a point in the cluster's history.
type Position struct {
	Revision uint64 `json:"revision"`
	Sequence uint64 `json:"bundle_sequence"`
}

// Before reports whether p is older than o. Everything before a recovery is older than everything after it.
func (p Position) Before(o Position) bool {
	if o == (Position{}) || identity.Recovered(o.Sequence, p.Sequence) {
		return false
	}
	return p.Revision < o.Revision || identity.Recovered(p.Sequence, o.Sequence)
}

// proofText is what a Proof signs. Neither a TLS handshake nor a DER structure begins like it.
func proofText(holder string, leaf []byte) []byte {
	return fmt.Appendf(nil, "countersign destination proof 1\n%x\n%s\n", sha256.Sum256(leaf), holder)
}

// NewProof signs, with the key of an SVID, that the named agent or pod holds it. A proof is no secret, because members
// accept it only on that holder's authenticated stream.
func NewProof(svid *identity.X509SVID, holder string) (*nodev1.Proof, error) {
	key, err := x509.ParsePKCS8PrivateKey(svid.Key)
	signer, ok := key.(crypto.Signer)
	if err != nil || !ok || len(svid.Chain) < 2 {
		return nil, fmt.Errorf("%w: cannot prove possession of the SVID of %s, because the SVID is incomplete "+
			"(expected a usable private key and an issuer certificate)",
			identity.ErrInvalid, svid.ID)
	}
	var opts crypto.SignerOpts = crypto.SHA256
	switch key.(type) {
	case ed25519.PrivateKey, *mldsa.PrivateKey:
		opts = crypto.Hash(0)
	case *rsa.PrivateKey:
		opts = &rsa.PSSOptions{Hash: crypto.SHA256, SaltLength: rsa.PSSSaltLengthEqualsHash}
	}
	signature, err := crypto.SignMessage(signer, rand.Reader, proofText(holder, svid.Chain[0]), opts)
	if err != nil {
		return nil, fmt.Errorf("signing with the key of %s: %w", svid.ID, err)
	}
	return &nodev1.Proof{Leaf: svid.Chain[0], Issuer: svid.Chain[1], Signature: signature}, nil
}

var proofAlgorithms = map[x509.PublicKeyAlgorithm]x509.SignatureAlgorithm{
	x509.ECDSA: x509.ECDSAWithSHA256, x509.Ed25519: x509.PureEd25519, x509.RSA: x509.SHA256WithRSAPSS,
	x509.MLDSA: x509.MLDSA65,
}

// CheckProof verifies the signature of a Proof. It does not verify the certificate.
func CheckProof(leaf *x509.Certificate, holder string, signature []byte) error {
	if leaf.CheckSignature(proofAlgorithms[leaf.PublicKeyAlgorithm], proofText(holder, leaf.Raw), signature) != nil {
		return fmt.Errorf("%w: the proof of possession for %s is not signed with the SVID's private key",
			identity.ErrDenied, holder)
	}
	return nil
}

// TrafficCost is what counts take of a budget of records. One with long names counts as several.
func TrafficCost(all ...identity.Traffic) (n int) {
	for i := range all {
		n += 1 + all[i].Size()/1024
	}
	return n
}

var reportID = regexp.MustCompile(`^[A-Za-z0-9]{16,32}$`)

// CheckReport checks the ID of an agent's report and the number of its counts.
func CheckReport(id string, counts int) error {
	if !reportID.MatchString(id) || counts == 0 || counts > MaxReportTraffic {
		return fmt.Errorf("%w: the agent's traffic report is malformed (expected an ID of 16 to 32 letters and "+
			"digits, and 1 to %d records). This is probably a bug in the agent",
			identity.ErrInvalid, MaxReportTraffic)
	}
	return nil
}
