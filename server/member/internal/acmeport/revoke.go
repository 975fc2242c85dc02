package acmeport

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"net/http"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// reasons are the codes of RFC 5280, section 5.3.1, that a certificate's holder can know.
var reasons = map[int]string{
	0: "unspecified", 1: revocation.ReasonKeyCompromise, 3: "affiliationChanged", 4: "superseded",
	5: "cessationOfOperation",
}

// GetCertificateBySerial ends smallstep's handler for revocation, which needs every certificate in a database.
func (r *request) GetCertificateBySerial(context.Context, string) (*acme.Certificate, error) {
	return nil, acme.ErrNotFound
}

// revoke serves RFC 8555, section 7.6. smallstep has verified the JWS with a client's key, or with its own header jwk.
func (r *request) revoke(_ http.ResponseWriter, req *http.Request) error {
	ctx := req.Context()
	jws, _ := ctx.Value(acmeapi.ContextKey("jws")).(*jose.JSONWebSignature)
	ownKey := jws.Signatures[0].Protected.JSONWebKey
	if ownKey == nil {
		if _, err := r.verified(ctx); err != nil {
			return err
		}
	}
	var asked struct {
		Certificate string
		Reason      int
	}
	if err := json.Unmarshal(jws.UnsafePayloadWithoutVerification(), &asked); err != nil {
		return problem(acme.ErrorMalformedType, 0, "%v", err)
	}
	der, badText := base64.RawURLEncoding.DecodeString(asked.Certificate)
	leaf, err := x509.ParseCertificate(der)
	if badText != nil || err != nil {
		return problem(acme.ErrorMalformedType, 0, "the \"certificate\" field must be one DER certificate in base64url")
	}
	if ownKey != nil {
		if key, ok := leaf.PublicKey.(interface{ Equal(crypto.PublicKey) bool }); !ok || !key.Equal(ownKey.Key) {
			return problem(acme.ErrorUnauthorizedType, http.StatusForbidden,
				"the jwk header does not match the certificate's key. Sign the request with the certificate's key, "+
					"or with an account key and the kid header")
		}
	}
	reason, ok := reasons[asked.Reason]
	if !ok {
		return problem(acme.ErrorBadRevocationReasonType, 0, "the revocation reason must be 0 (unspecified), 1 "+
			"(keyCompromise), 3 (affiliationChanged), 4 (superseded) or 5 (cessationOfOperation)")
	}
	switch err := r.cfg.Issuer.Revoke(ctx, r.account, r.client, leaf, reason); {
	case err == nil:
		return nil
	case errors.Is(err, identity.ErrExists):
		return problem(acme.ErrorAlreadyRevokedType, 0, "the certificate is revoked already")
	default:
		return r.problemOf(err, acme.ErrorMalformedType)
	}
}
