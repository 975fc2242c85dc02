package acmeport

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"net/http"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"

	"countersign.io/countersign/identity"
)

// algorithms are those with which an account key may sign.
var algorithms = []jose.SignatureAlgorithm{
	jose.ES256, jose.ES384, jose.ES512, jose.EdDSA, jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384,
	jose.PS512,
}

func algorithmNames() (names []string) {
	for _, a := range algorithms {
		names = append(names, string(a))
	}
	return names
}

// changeKey is account key rollover. The steps are those of RFC 8555, section 7.3.5.
func (r *request) changeKey(w http.ResponseWriter, req *http.Request) error {
	ctx := req.Context()
	malformed := func(why string) error { return problem(acme.ErrorMalformedType, 0, "the inner JWS %s", why) }
	// 1. An active account has signed the request.
	outer, err := r.verified(ctx)
	if err != nil {
		return err
	}
	// 2, 3. Its payload is a JWS with the new key.
	inner, err := jose.ParseSignedJSON(string(outer), algorithms)
	if err != nil {
		return acme.WrapError(acme.ErrorMalformedType, err, "parsing the inner JWS")
	}
	if len(inner.Signatures) != 1 {
		return malformed("must have one signature")
	}
	header := inner.Signatures[0].Protected
	key := header.JSONWebKey
	if key == nil || !key.Valid() || !key.IsPublic() || header.KeyID != "" || header.Nonce != "" {
		return malformed("must have the new public key in the header jwk, and neither kid nor nonce")
	}
	if err := checkKeySize(key.Key); err != nil {
		return err
	}
	// 4, 5. The new key has signed a keyChange object.
	payload, err := inner.Verify(key)
	if err != nil {
		return malformed("is not signed with its key")
	}
	var asked struct {
		Account string
		OldKey  *jose.JSONWebKey
	}
	if json.Unmarshal(payload, &asked) != nil || asked.OldKey == nil || !asked.OldKey.Valid() {
		return malformed("must hold an object with account and oldKey")
	}
	// 6, 7, 8. It is for this URL, this account and its present key.
	if url, _ := header.ExtraHeaders["url"].(string); url != r.GetLink(ctx, acme.KeyChangeLinkType) {
		return malformed("must have the same url header as the outer JWS")
	}
	if asked.Account != r.GetLink(ctx, acme.AccountLinkType, accountID(r.account, r.client)) {
		return malformed("must name the account that signed the request")
	}
	if old, err := acme.KeyToID(asked.OldKey); err != nil || old != r.thumbprint {
		return malformed("has an oldKey that is not the account's key")
	}
	// 9. No account has the new key.
	next := identity.ACMEClient{ID: r.client}
	if next.PublicKey, err = x509.MarshalPKIXPublicKey(key.Key); err == nil {
		next.ChangedKey, err = acme.KeyToID(key)
	}
	if err != nil {
		return problem(acme.ErrorBadPublicKeyType, 0, "the new key must be an RSA, ECDSA or Ed25519 key")
	}
	switch a, c, err := r.cfg.Accounts.ConfirmKeyOwner(ctx, next.ChangedKey); {
	case err == nil:
		w.Header().Set("Location", r.GetLink(ctx, acme.AccountLinkType, accountID(a.Name, c.ID)))
		return errKeyInUse()
	case !errors.Is(err, identity.ErrNotFound):
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	switch err := r.cfg.Accounts.ChangeKey(ctx, r.account, r.thumbprint, next); {
	case errors.Is(err, identity.ErrExists):
		return errKeyInUse()
	case err != nil:
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	return r.existingAccount(w, req)
}

func errKeyInUse() error {
	return problem(acme.ErrorMalformedType, http.StatusConflict, "the new key is already used by an account. "+
		"Generate another key")
}
