package issuance

import (
	"context"
	"crypto"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
)

// An ACME order takes the steps of issue.go with other evidence. The port has verified the signature of an account's
// client and the challenges (steps 2 to 4), and the account stands in for the entries (step 5).

// ACMEOrder is what an ACME client asks for.
type ACMEOrder struct {
	Account, Client string
	Names           []string // sorted
	Addresses       []string // sorted, and in canonical form
	// Proofs lists the challenges by which the client has proved the names, with identity.ChallengeNone for none.
	Proofs []string
	// NoCommonName leaves the account's common name out of the certificate.
	NoCommonName bool
}

func (o *ACMEOrder) commonName(a *identity.ACMEAccount) string {
	if o.NoCommonName {
		return ""
	}
	return a.CommonName
}

// ACMECertificate is an issued certificate. The caller passes Holding to Ledger.RecordFetched when the client has it.
type ACMECertificate struct {
	identity.X509SVID
	Holding livesvids.Holding
}

// CheckACME runs steps 1 and 5 for an order, by the account as it is now. A name that the account or the authorities
// above do not allow is identity.ErrInvalid.
func (s *Service) CheckACME(o ACMEOrder) (*identity.ACMEAccount, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	a, ok := s.cfg.State.ACMEAccount(o.Account)
	if !ok {
		a = &identity.ACMEAccount{Name: o.Account} // it has no clients
	}
	if err := s.cfg.Access.Credentials().CheckRecords(authn.FromACMEClient(a, o.Client), authn.ACME); err != nil {
		return nil, err
	}
	for _, name := range o.Names {
		if identity.ParseDNSName(name) != nil || !identity.MatchesDNS(a.DNSNames, name) {
			return nil, fmt.Errorf("%w: ACME account %s may not order the name %.300q. An operator can add the name "+
				"with \"countersign acme account update NAME\"", identity.ErrInvalid, a.Name, name)
		}
	}
	for _, address := range o.Addresses {
		if !slices.Contains(a.IPAddresses, address) {
			return nil, fmt.Errorf("%w: ACME account %s may not order the address %.80q. An operator can add the "+
				"address with \"countersign acme account update NAME --ip ADDRESS\"",
				identity.ErrInvalid, a.Name, address)
		}
	}
	for _, proof := range o.Proofs {
		if !slices.Contains(a.Challenges, proof) {
			return nil, fmt.Errorf("%w: ACME account %s no longer allows the challenge %s. Place a new order",
				identity.ErrDenied, a.Name, proof)
		}
	}
	return a, s.CheckNames(identity.Issuance{DNSNames: o.Names, IPAddresses: o.Addresses, CommonName: o.commonName(a)})
}

// CheckNames refuses a name that the authorities above do not allow, with identity.ErrInvalid.
func (s *Service) CheckNames(names identity.Issuance) error { return s.cfg.CA.CheckNames(names) }

// IssueACME signs the certificate of an order whose names are proved: check, prepare (which lints), record, sign.
func (s *Service) IssueACME(ctx context.Context, o ACMEOrder, key crypto.PublicKey) (*ACMECertificate, error) {
	revision := s.cfg.State.Revision()
	a, err := s.CheckACME(o)
	if err != nil {
		return nil, err
	}
	id, err := spiffeid.FromString(a.SPIFFEID)
	if err != nil {
		return nil, err
	}
	now, authority := s.cfg.Now(), s.cfg.CA.Signs(identity.AuthorityX509)
	tag := origin.ClientTag(a, a.Client(o.Client))
	iss := identity.Issuance{
		ID: id, PublicKey: key, DNSNames: o.Names, IPAddresses: o.Addresses, CommonName: o.commonName(a), TTL: a.TTL,
		Basis: origin.OfACME(tag, authority, now, a.TTL),
	}
	p, err := s.cfg.CA.PrepareACME(iss)
	if err == nil && p.NotAfter().Sub(now) < a.TTL-time.Second {
		// The issuer expires sooner. Renewal information must follow the real lifetime, or clients renew too late.
		iss.Basis = origin.OfACME(tag, authority, now, p.NotAfter().Sub(now))
		p, err = s.cfg.CA.PrepareACME(iss)
	}
	if err != nil {
		return nil, err
	}
	if p.Authority() != authority {
		return nil, errRenewed
	}
	names := slices.Concat(o.Names, o.Addresses)
	held := livesvids.Holding{
		Holder: livesvids.HolderOf(a.Name, o.Client, names), FirstName: names[0], Authority: authority,
		IssuedAt: now, NotAfter: p.NotAfter(),
	}
	e := s.cfg.RPC.Event(ctx, audit.IssueX509, audit.OK)
	e.Subjects, e.Revision, e.Workload = []string{a.SPIFFEID}, revision, ACMEWorkload(a.Name, o.Client)
	e.Details = append(audit.Details{
		{Key: "challenges", Value: strings.Join(o.Proofs, " ")}, {Key: "dns_names", Value: strings.Join(o.Names, " ")},
	}, rpc.SubjectDetails(iss.CommonName, o.Addresses)...)
	svid, err := s.recordAndSign(ctx, p, e, &held)
	if err != nil {
		return nil, err
	}
	return &ACMECertificate{svid, held}, nil
}

// ACMEWorkload identifies a client in an audit record.
func ACMEWorkload(account, client string) []string {
	return []string{"acme:account:" + account, "acme:client:" + client}
}
