package push

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/authn"
)

const (
	maxProofBytes = 32 << 10
	// clockSkew is how far in the future an SVID from another member may begin.
	clockSkew = time.Minute
)

var errAuthority = fmt.Errorf("%w: the SVID was signed by an authority that this member does not know or no longer "+
	"trusts",
	identity.ErrDenied)

// grant is a verified proof: an agent has the key of a workload's SVID.
type grant struct {
	leaf      [sha256.Size]byte
	authority string
	until     time.Time
	// foreign is set unless the SVID was issued to this holder. A revocation then ends the grant. The true holder keeps
	// it, so that its proxies stay up until the new SVID is there, and its last counts are recorded.
	foreign *authn.Principal
}

// verifyProofs returns what the proofs show of the destination id, and the result of grantedUntil for that.
func (s *Service) verifyProofs(sess *Session, h *holder, id string, proofs []*nodev1.Proof,
	since time.Time) (grants []grant, until time.Time, err error) {
	if len(proofs) == 0 || len(proofs) > api.MaxProofs {
		return nil, until, fmt.Errorf("%w: the agent sent %d proofs of SVID possession, expected 1 to %d. This is "+
			"probably a bug in the agent",
			identity.ErrDenied, len(proofs), api.MaxProofs)
	}
	known := s.rules.grantsOf(h, id)
	var refusal error
	for _, p := range proofs {
		sum := sha256.Sum256(p.GetLeaf())
		if i := slices.IndexFunc(known, func(g grant) bool { return g.leaf == sum }); i >= 0 {
			grants = append(grants, known[i])
		} else if g, err := s.verifyProof(sess, h, id, p); err != nil {
			refusal = err
		} else {
			grants = append(grants, g)
		}
	}
	if until, err = s.grantedUntil(grants, since); err != nil && refusal != nil {
		err = refusal
	}
	return grants, until, err
}

// verifyProof checks a proof of the destination want.
func (s *Service) verifyProof(sess *Session, h *holder, want string, p *nodev1.Proof) (grant, error) {
	if !h.proofs.Allow() {
		return grant{}, fmt.Errorf("%w: this agent sent too many proofs of SVID possession. Try again later",
			identity.ErrExhausted)
	}
	leaf, proven, err := s.checkProof(h.id, p)
	if err != nil {
		return grant{}, err
	}
	if proven.ID.String() != want {
		return grant{}, fmt.Errorf("%w: the agent asked for a workload's intentions (access rules) with an SVID for "+
			"a different ID (%s). The agent may have a bug, or be compromised", identity.ErrDenied, proven.ID)
	}

	g := grant{leaf: sha256.Sum256(leaf.Raw), authority: proven.Authority, until: leaf.NotAfter}
	if svid := revocation.OfCertificate(proven.ID, leaf); !s.issuedTo(sess, &svid) {
		g.foreign = &proven
	}
	return g, nil
}

// ProveHeld returns the ID of a workload's SVID whose key the agent has, and whether the SVID's entry is gone. It does
// not show that the workload still runs, so nothing may be granted on it.
func (s *Service) ProveHeld(agentID string, p *nodev1.Proof) (id string, entryGone bool, err error) {
	_, proven, err := s.checkProof(agentID, p)
	if err != nil {
		return "", false, err
	}
	if err := s.proofs.CheckRecords(proven, authn.HeldSecret); err != nil {
		return "", false, err
	}
	return proven.ID.String(), s.proofs.CheckRecords(proven, authn.WithdrawnSVID) != nil, nil
}

// checkProof verifies that the holder has the key of a workload's SVID from this cluster. It checks the signatures from
// the authority downwards, so it never computes with an uncertified key.
func (s *Service) checkProof(holder string, p *nodev1.Proof) (*x509.Certificate, authn.Principal, error) {
	refuse := func(format string, args ...any) (*x509.Certificate, authn.Principal, error) {
		return nil, authn.Principal{}, fmt.Errorf("%w: %s", identity.ErrDenied, fmt.Sprintf(format, args...))
	}
	if len(p.GetLeaf())+len(p.GetIssuer())+len(p.GetSignature()) > maxProofBytes {
		return refuse("the workload certificate, issuer and signature that the agent sent are larger than %d bytes. "+
			"Check the workload's entry for unusually many or long DNS names", maxProofBytes)
	}
	leaf, leafErr := x509.ParseCertificate(p.GetLeaf())
	issuer, issuerErr := x509.ParseCertificate(p.GetIssuer())
	if leafErr != nil || issuerErr != nil {
		return refuse("cannot parse a certificate in the proof of SVID possession")
	}
	a, ok := s.countingAuthority(hex.EncodeToString(issuer.AuthorityKeyId))
	if !ok {
		return nil, authn.Principal{}, errAuthority
	}
	// Only a member's issuer has path length zero. A downstream cluster's authority can sign any name.
	above, err := x509.ParseCertificate(a.Cert)
	if err != nil || !issuer.MaxPathLenZero || leaf.IsCA || issuer.CheckSignatureFrom(above) != nil ||
		leaf.CheckSignatureFrom(issuer) != nil || leaf.NotAfter.After(issuer.NotAfter) {
		return refuse("the SVID was not issued by a member of this cluster")
	}
	id, err := x509svid.IDFromCert(leaf)
	switch {
	case err != nil || !id.MemberOf(s.cfg.TrustDomain) ||
		strings.HasPrefix(id.Path()+"/", "/"+identity.ReservedPath+"/"):
		return refuse("the SVID does not belong to a workload of %s", s.cfg.TrustDomain)
	case leaf.NotBefore.After(s.cfg.Now().Add(clockSkew)):
		return refuse("the SVID is not valid yet by this member's clock")
	}
	return leaf, authn.FromCertificate(id, leaf, a.ID), api.CheckProof(leaf, holder, p.GetSignature())
}

// issuedTo reports whether an SVID came through the agent, or has an ID that the sidecar's pod gets.
func (s *Service) issuedTo(sess *Session, svid *revocation.SVID) bool {
	if sess.proven != nil {
		return s.revocations.gives(sess.proven, svid.ID.String())
	}
	tag, ok := origin.Origin{Basis: svid.Basis}.Agent()
	return ok && tag == sess.agentTag
}

func (s *Service) countingAuthority(id string) (identity.Authority, bool) {
	for _, a := range s.cfg.State.Authorities() {
		if a.ID == id && a.Kind == identity.AuthorityX509 && authn.Proof.Trusts(a) {
			return a, true
		}
	}
	return identity.Authority{}, false
}

// checkGrant asks the table of doors. Of a holder's own SVID a grant keeps little, because there is one for each proxy.
func (s *Service) checkGrant(g grant) error {
	if g.foreign != nil {
		return s.proofs.CheckRecords(*g.foreign, authn.Proof)
	}
	return s.proofs.CheckRecords(authn.Principal{Authority: g.authority, Expires: g.until}, authn.OwnProof)
}

// grantedUntil returns the latest end of the SVIDs that count now. It must lie after since.
func (s *Service) grantedUntil(grants []grant, since time.Time) (until time.Time, err error) {
	revoked := false
	for _, g := range grants {
		if refusal := s.checkGrant(g); errors.Is(refusal, revocation.ErrRevoked) {
			revoked = true
		} else if refusal == nil && g.until.After(until) {
			until = g.until
		}
	}
	switch {
	case until.IsZero() && revoked:
		err = fmt.Errorf("%w: the SVID is revoked", identity.ErrDenied)
	case until.IsZero():
		err = errAuthority
	case !until.After(since):
		err = fmt.Errorf("%w: the SVID expired at %s, according to this member's clock",
			identity.ErrDenied, until.UTC().Format(time.RFC3339))
	}
	return until, err
}
