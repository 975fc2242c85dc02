package acmeport

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"
	"github.com/smallstep/certificates/authority/provisioner"
)

// smallstep's handler for finalize can sign only with its own authority, which passes neither the context nor the
// account to a signer. But it verifies the CSR's signature before it gets the order, and only sends an order that is
// valid already. So GetOrder calls acme.Order.Finalize itself, with the issuing path as the authority, and returns a
// valid order or an error.

func (r *request) finalize(ctx context.Context, o *order, payload []byte) error {
	var asked acmeapi.FinalizeRequest
	if err := json.Unmarshal(payload, &asked); err != nil {
		return problem(acme.ErrorMalformedType, 0, "%v", err)
	}
	// RFC 8555 forbids padding, but Synology's client sends it.
	der, _ := base64.RawURLEncoding.DecodeString(strings.TrimRight(asked.CSR, "=")) // else it does not parse
	csr, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return problem(acme.ErrorBadCSRType, 0, "%v", err)
	}
	o.finalizing.Lock()
	defer o.finalizing.Unlock()
	switch described := r.describe(o); described.Status {
	case acme.StatusValid:
		// A client that has lost the answer may ask again. One with another key could not use the certificate.
		if sha256.Sum256(csr.RawSubjectPublicKeyInfo) != o.keyHash {
			return problem(acme.ErrorOrderNotReadyType, http.StatusForbidden,
				"the order was already finalized with another key. Place a new order")
		}
		return nil
	case acme.StatusReady:
		// smallstep counts the subject as one more name.
		if name := csr.Subject.CommonName; name == o.commonName && !o.has(name) {
			csr.Subject.CommonName = ""
		}
		// It compares the CSR's names with the order's.
		return described.Finalize(ctx, r, csr, &signer{request: r, order: o}, r.provisioner)
	default:
		return problem(acme.ErrorOrderNotReadyType, http.StatusForbidden,
			"the order cannot be finalized, because it is %s", described.Status)
	}
}

// GetOrderFingerprint says that no key was attested.
func (r *request) GetOrderFingerprint(context.Context, *acme.Order) (string, error) { return "", nil }

type signer struct {
	acme.CertificateAuthority // nil: Finalize only signs
	*request
	order *order
}

// SignWithContext takes only the public key from the CSR, and the names from the order.
func (s *signer) SignWithContext(ctx context.Context, csr *x509.CertificateRequest, _ provisioner.SignOptions,
	_ ...provisioner.SignOption) ([]*x509.Certificate, error) {
	if asksForCA(csr) {
		return nil, problem(acme.ErrorBadCSRType, 0, "the CSR must not request a CA certificate")
	}
	thumbprint, _ := acme.KeyToID(&jose.JSONWebKey{Key: csr.PublicKey}) // no account has a key without one
	if owner, _ := s.cfg.Accounts.KeyOwner(thumbprint); owner != nil {
		return nil, problem(acme.ErrorBadCSRType, 0, "the CSR uses the key of an ACME account. Use a separate key "+
			"for the certificate")
	}
	o := s.order
	asked := o.asked()
	for _, a := range o.authorizations { // they no longer change
		asked.Proofs = append(asked.Proofs, string(a.tried))
	}
	slices.Sort(asked.Proofs)
	asked.Proofs = slices.Compact(asked.Proofs)
	c, err := s.cfg.Issuer.Issue(ctx, asked, csr.PublicKey)
	if err != nil {
		return nil, s.problemOf(err, acme.ErrorBadCSRType)
	}
	s.issued.Add(1)
	o.keyHash = sha256.Sum256(csr.RawSubjectPublicKeyInfo)
	s.orders.mu.Lock()
	defer s.orders.mu.Unlock()
	o.certificate = c
	return unparsed(c.Chain), nil
}

// asksForCA reports whether a CSR asks for the right to sign certificates or revocation lists. It would not get it, but
// its sender should learn that at once.
func asksForCA(csr *x509.CertificateRequest) bool {
	const certSign, crlSign = 5, 6
	for _, e := range csr.Extensions {
		var basic struct {
			CA bool `asn1:"optional"`
		}
		var usage asn1.BitString
		switch e.Id.String() {
		case "2.5.29.19": // basic constraints
			if _, err := asn1.Unmarshal(e.Value, &basic); err != nil || basic.CA {
				return true
			}
		case "2.5.29.15": // key usage
			if _, err := asn1.Unmarshal(e.Value, &usage); err != nil || usage.At(certSign)+usage.At(crlSign) > 0 {
				return true
			}
		case "2.5.29.30": // name constraints
			return true
		}
	}
	return false
}

// unparsed returns certificates of which smallstep reads only the DER.
func unparsed(chain [][]byte) (out []*x509.Certificate) {
	for _, der := range chain {
		out = append(out, &x509.Certificate{Raw: der})
	}
	return out
}

// CreateCertificate has nothing left to do after SignWithContext.
func (r *request) CreateCertificate(context.Context, *acme.Certificate) error { return nil }

func (r *request) GetCertificate(ctx context.Context, id string) (*acme.Certificate, error) {
	o, _, err := r.find(ctx, id)
	if err != nil {
		return nil, err
	}
	r.orders.mu.Lock()
	c := o.certificate
	r.orders.mu.Unlock()
	if c == nil {
		return nil, problem(acme.ErrorMalformedType, http.StatusNotFound, "the order has no certificate")
	}
	r.cfg.Issuer.Fetched(c)
	chain := unparsed(c.Chain)
	return &acme.Certificate{
		ID: id, AccountID: accountID(o.account, o.client), Leaf: chain[0], Intermediates: chain[1:],
	}, nil
}
