package acmeaccounts

import (
	"context"
	"crypto/x509"
	"fmt"
	"math/big"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/authn"
)

type revocationStore interface {
	Authorities() []identity.Authority
	Revocations() *revocation.Set
	Revoke(context.Context, revocation.Record) (revocation.Record, error)
}

// formerClients stands for the account of a certificate whose client was deleted. They all share one quota.
const formerClients = "(deleted)"

var errRevoked = fmt.Errorf("%w: the certificate is already revoked", identity.ErrExists)

// Revoke revokes an ACME certificate for the client that has signed the request. Without an account, the certificate's
// own key must have signed it. identity.ErrExists: it was revoked before.
func (s *Service) Revoke(ctx context.Context, account, client string, leaf *x509.Certificate, reason string) error {
	// 1. This cluster has signed it, for an ACME client. Until then, nothing in it is believed.
	now, o := s.cfg.Now().UTC(), origin.OfCertificate(leaf)
	if now.After(leaf.NotAfter) {
		return fmt.Errorf("%w: the certificate has expired, and needs no revocation", identity.ErrDenied)
	}
	if authn.AuthorityOf(origin.ChainOf(leaf), s.cfg.Store.Authorities(), now) == "" || !o.IsACME() ||
		len(leaf.URIs) != 1 {
		return fmt.Errorf("%w: cannot revoke the certificate, because this ACME server does not recognize it. "+
			"Certificates from a revoked authority are not recognized. Ask an operator to "+
			"revoke its serial number", identity.ErrDenied)
	}
	r := revocation.Record{
		Serial: revocation.SerialOf(leaf.SerialNumber), ID: leaf.URIs[0].String(), Reason: reason, CreatedAt: now,
		ExpiresAt: leaf.NotAfter.Add(revocation.Leeway), Account: formerClients, By: "acme:certificate-key",
	}
	if r.SaysKeyIsStolen() {
		r.ExpiresAt = r.ExpiresAt.Add(revocation.StolenACMEKeyTime)
	}
	// 2. It is the signer's.
	accounts := slices.DeleteFunc(s.cfg.Access.Credentials().AccountsOf(o), func(a *identity.ACMEAccount) bool {
		return a.SPIFFEID != r.ID || account != "" && (a.Name != account || !gotBy(a, client, o))
	})
	if len(accounts) > 0 {
		r.Account = accounts[0].Name
	}
	if account != "" {
		if len(accounts) == 0 {
			return fmt.Errorf("%w: the certificate was not issued to this ACME client. Sign the request with the "+
				"certificate's key, or with the account key that ordered it", identity.ErrDenied)
		}
		r.By = "acme:" + clientName(account, client)
	}
	// 3. A request that the store would refuse is not proposed, or a client could fill the log by repeating it.
	if err := checkRoom(s.cfg.Store.Revocations(), &r); err != nil {
		return err
	}
	// 4. Record, then write.
	e := s.cfg.RPC.Event(ctx, audit.RevokeACME, audit.OK)
	e.Subjects, e.Workload = []string{r.ID, r.Account}, s.workload(account, client)
	e.Details = audit.Details{{Key: "reason", Value: reason}, {Key: "serial", Value: r.Serial.String()}}
	return s.recorded(ctx, e, func() error {
		kept, err := s.cfg.Store.Revoke(ctx, r)
		if err == nil && !kept.CreatedAt.Equal(now) { // this member was behind
			return errRevoked
		}
		return err
	})
}

func gotBy(a *identity.ACMEAccount, client string, o origin.Origin) bool {
	tag, _ := o.Account()
	c := a.Client(client)
	return c != nil && origin.ClientTag(a, c) == tag
}

// checkRoom refuses a record that the set has, or that is beyond a quota.
func checkRoom(set *revocation.Set, r *revocation.Record) error {
	var all, own int
	for have := range set.All() {
		if have.Serial == r.Serial && !have.Deleted {
			return errRevoked
		}
		if have.Account != "" {
			all++
		}
		if have.Account == r.Account {
			own++
		}
	}
	if own >= revocation.MaxPerAccount || all >= revocation.MaxACME {
		return fmt.Errorf("%w: the limit on ACME revocations is reached (account %s: %d of %d, all accounts: %d of "+
			"%d). Ask an operator to revoke this certificate with \"countersign revocation create\"",
			identity.ErrExhausted, r.Account, own, revocation.MaxPerAccount, all, revocation.MaxACME)
	}
	return nil
}

// Renewal is authn.Checker.Renewal, and also has a revoked certificate replaced.
func (s *Service) Renewal(serial *big.Int) (authn.Renewal, bool) {
	o, checker := origin.Origin{Basis: identity.BasisOfSerial(serial)}, s.cfg.Access.Credentials()
	r, ok := checker.Renewal(o.Basis)
	if set := s.cfg.Store.Revocations(); ok && !r.Replace && set.Len() > 0 {
		r.Replace = slices.ContainsFunc(checker.AccountsOf(o), func(a *identity.ACMEAccount) bool {
			id, _ := spiffeid.FromString(a.SPIFFEID) // it was checked when it was stored
			svid := revocation.SVID{ID: id, Serial: revocation.SerialOf(serial), Issued: r.IssuedAt, Own: true}
			by := set.Covers(&svid, s.cfg.Now())
			// A serial number does not show the mark, so the times must tell a replacement from what was revoked.
			return by != nil && (!by.Serial.IsZero() || !r.IssuedAt.After(by.CreatedAt))
		})
	}
	return r, ok
}
