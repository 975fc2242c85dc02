package acmeport

import (
	"context"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/go-jose/go-jose/v4"
	"github.com/smallstep/certificates/acme"
	acmeapi "github.com/smallstep/certificates/acme/api"

	"countersign.io/countersign/identity"
)

// An account of the protocol is a client of an identity.ACMEAccount. Its ID names both.

func accountID(account, client string) string { return account + "_" + client }

func splitAccountID(id string) (account, client string) {
	account, client, _ = strings.Cut(id, "_")
	return account, client
}

// maxKeyBits bounds what a stranger's signature costs to verify.
const minKeyBits, maxKeyBits = 2048, 8192

func checkKeySize(key any) error {
	if key, isRSA := key.(*rsa.PublicKey); isRSA && (key.N.BitLen() < minKeyBits || key.N.BitLen() > maxKeyBits) {
		return problem(acme.ErrorBadPublicKeyType, 0, "an RSA key must have %d to %d bits", minKeyBits, maxKeyBits)
	}
	return nil
}

// lookUpProblem converts the error of a search for a client.
func (r *request) lookUpProblem(err error) error {
	if errors.Is(err, identity.ErrNotFound) {
		return acme.ErrNotFound
	}
	return r.problemOf(err, acme.ErrorMalformedType)
}

func (r *request) accountOf(a *identity.ACMEAccount, c *identity.ACMEClient) (*acme.Account, error) {
	key, err := x509.ParsePKIXPublicKey(c.PublicKey)
	if err != nil {
		return nil, r.problemOf(err, acme.ErrorMalformedType)
	}
	r.thumbprint = c.Thumbprint()
	out := &acme.Account{
		ID: accountID(a.Name, c.ID), Key: &jose.JSONWebKey{Key: key}, Status: acme.StatusValid, Contact: c.Contact,
	}
	if c.Deactivated {
		out.Status = acme.StatusDeactivated
	}
	return out, nil
}

func (r *request) GetAccount(ctx context.Context, id string) (*acme.Account, error) {
	name, client := splitAccountID(id)
	if name == "" {
		return nil, acme.ErrNotFound
	}
	// smallstep would apply an update to the signer's account, whichever the path names.
	if rest, ok := strings.CutPrefix(r.path, prefix+"account/"); ok && strings.TrimSuffix(rest, "/orders") != id {
		return nil, problem(acme.ErrorUnauthorizedType, http.StatusForbidden, "the URL belongs to another account")
	}
	a, err := r.cfg.Accounts.AccountOf(ctx, name, client)
	if err != nil {
		return nil, r.lookUpProblem(err)
	}
	return r.accountOf(a, a.Client(client))
}

// GetAccountByKeyID is called before the signature is verified with the request's own key.
func (r *request) GetAccountByKeyID(ctx context.Context, thumbprint string) (*acme.Account, error) {
	if jwk, ok := ctx.Value(acmeapi.ContextKey("jwk")).(*jose.JSONWebKey); ok {
		if err := checkKeySize(jwk.Key); err != nil {
			return nil, err
		}
	}
	if r.path == revokePath { // it must be the certificate's key
		return nil, acme.ErrNotFound
	}
	a, c, err := r.cfg.Accounts.ConfirmKeyOwner(ctx, thumbprint)
	if err != nil {
		return nil, r.lookUpProblem(err)
	}
	return r.accountOf(a, c)
}

func (r *request) GetExternalAccountKey(ctx context.Context, _, keyID string) (*acme.ExternalAccountKey, error) {
	key, err := r.cfg.Accounts.BindingKey(ctx, keyID)
	if err != nil {
		return nil, r.problemOf(err, acme.ErrorMalformedType)
	}
	r.keyID = keyID
	return &acme.ExternalAccountKey{ID: keyID, HmacKey: key}, nil
}

// maxContactBytes bounds what a client can add to the replicated state.
const maxContactBytes = 512

func checkContact(acc *acme.Account) error {
	if len(strings.Join(acc.Contact, ",")) > maxContactBytes {
		return invalidContact("the contacts are too long (the limit is %d bytes in total)", maxContactBytes)
	}
	return nil
}

// CreateAccount is called once the binding is verified. One write adds the client and uses up the binding.
func (r *request) CreateAccount(ctx context.Context, acc *acme.Account) error {
	if err := checkContact(acc); err != nil {
		return err
	}
	c := identity.ACMEClient{ID: acc.Key.KeyID, Contact: acc.Contact} // smallstep has put the thumbprint into KeyID
	var err error
	if c.PublicKey, err = x509.MarshalPKIXPublicKey(acc.Key.Key); err != nil {
		return problem(acme.ErrorBadPublicKeyType, 0, "the account key must be an RSA, ECDSA or Ed25519 key")
	}
	name, err := r.cfg.Accounts.Join(ctx, r.keyID, c)
	if err != nil {
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	acc.ID = accountID(name, c.ID)
	return nil
}

// UpdateExternalAccountKey has nothing left to do after CreateAccount.
func (r *request) UpdateExternalAccountKey(context.Context, string, *acme.ExternalAccountKey) error {
	return nil
}

func (r *request) deactivate(ctx context.Context, acc *acme.Account) error {
	if err := r.cfg.Accounts.Deactivate(ctx, r.account, r.client); err != nil {
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	acc.Status = acme.StatusDeactivated
	return nil
}

func (r *request) updateContact(ctx context.Context, acc *acme.Account, contact []string) error {
	if slices.Contains(contact, "") {
		return invalidContact("a contact must not be empty")
	}
	stored := acc.Contact
	acc.Contact = contact
	if err := checkContact(acc); err != nil || slices.Equal(stored, acc.Contact) { // some clients always send it
		return err
	}
	if err := r.cfg.Accounts.SetContact(ctx, r.account, r.client, acc.Contact); err != nil {
		return r.problemOf(err, acme.ErrorMalformedType)
	}
	return nil
}
