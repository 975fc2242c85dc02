package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// placesTaken counts the clients that keep a new one out. At the zero time none is silent.
func (a *applier) placesTaken(r *identity.ACMEAccount, now time.Time) int {
	if a.level < level5 {
		return len(r.Clients)
	}
	n := r.ActiveClients()
	for i := range r.Clients {
		if r.Clients[i].Silent(now) {
			n--
		}
	}
	return n
}

// orDeleteClient adds the remedy that level 5 has for a full account.
func (a *applier) orDeleteClient(err error) error {
	if a.level < level5 {
		return err
	}
	return fmt.Errorf(`%w. You can also remove a client with "countersign acme client delete NAME"`, err)
}

// startCounting begins the silence of the clients that joined below level 5, of which it is unknown when they renewed.
func startCounting(r *identity.ACMEAccount, now time.Time) {
	for i := range r.Clients {
		if r.Clients[i].SeenAt.IsZero() {
			r.Clients[i].SeenAt = now
		}
	}
}

// dropClient removes a client. The certificates that it got below level 5 name only the account, so all of those end.
func (a *applier) dropClient(r *identity.ACMEAccount, gone identity.ACMEClient) {
	if gone.Generation == 0 {
		r.Since = a.index
	}
	r.Clients = slices.DeleteFunc(r.Clients, func(c identity.ACMEClient) bool { return c.ID == gone.ID })
}

func hasKey(r *identity.ACMEAccount, thumbprint string) bool {
	return slices.ContainsFunc(r.Clients, func(c identity.ACMEClient) bool { return c.Thumbprint() == thumbprint })
}

// JoinACMEAccount adds a client that has shown the binding key with this ID, in place of ACMEAccount.Displaced. It
// returns ErrDenied if that key is used up or was replaced. A client that has joined already is no error.
func (w *Writer) JoinACMEAccount(ctx context.Context, name, keyID string, c identity.ACMEClient) error {
	c = identity.ACMEClient{
		ID: c.ID, PublicKey: c.PublicKey, JoinedAt: c.JoinedAt, Deactivated: c.Deactivated, Contact: c.Contact,
	}
	_, err := w.proposeACME(ctx, joinACMEAccount, time.Time{},
		acmeData{Name: name, Binding: identity.ACMEBinding{KeyID: keyID}, Client: c})
	return err
}

func (a *applier) joinACMEAccount(d *acmeData) (any, error) {
	r, err := a.acmeAccount(d)
	if err != nil {
		return nil, err
	}
	c, now := d.Client, d.Client.JoinedAt
	switch known := r.Client(c.ID); {
	case known != nil && known.Thumbprint() == c.ID:
		return a.saveACMEAccount(r)
	case known != nil || hasKey(r, c.ID):
		return nil, fmt.Errorf("%w: another client has already used this ACME account key. Generate a new account key",
			identity.ErrDenied)
	case r.KeyID != d.Binding.KeyID || len(r.SealedKey) == 0:
		return nil, fmt.Errorf("%w: the external account binding (EAB) key is used up or was replaced. "+
			"Ask an admin for a new key", identity.ErrDenied)
	case a.placesTaken(r, now) >= r.MaxClients: // a silent client has come back since the key was made
		return nil, fmt.Errorf("%w: ACME account %s has reached its client limit. An admin can raise --clients, or "+
			`remove a client with "countersign acme client delete NAME"`, identity.ErrDenied, r.Name)
	}
	if a.level >= level5 {
		if gone := r.Displaced(now); gone != nil {
			a.dropClient(r, *gone)
		}
		startCounting(r, now)
		c.Generation, c.SeenAt = a.index, now
	}
	if r.Clients = append(r.Clients, c); a.placesTaken(r, now) >= r.MaxClients {
		r.SealedKey = nil // so that a place that becomes free does not revive a used key
	}
	return a.saveACMEAccount(r)
}

// acmeClient is acmeAccount for a command on one client.
func (a *applier) acmeClient(d *acmeData) (*identity.ACMEAccount, *identity.ACMEClient, error) {
	r, err := a.acmeAccount(d)
	if err != nil {
		return nil, nil, err
	}
	c := r.Client(d.Client.ID)
	if c == nil && a.level < level5 { // as it was released
		return nil, nil, fmt.Errorf("%w: the client of ACME account %s", identity.ErrNotFound, r.Name)
	} else if c == nil {
		return nil, nil, fmt.Errorf("%w: client %.100q of ACME account %s. "+
			`Use "countersign acme client list" to see the clients`, identity.ErrNotFound, d.Client.ID, r.Name)
	}
	return r, c, nil
}

// DeactivateACMEClient keeps a client from ever ordering again. From level 5 on, that frees its place.
func (w *Writer) DeactivateACMEClient(ctx context.Context, name, client string) error {
	_, err := w.proposeACME(ctx, deactivateACMEClient, time.Time{},
		acmeData{Name: name, Client: identity.ACMEClient{ID: client}})
	return err
}

func (a *applier) deactivateACMEClient(d *acmeData) (any, error) {
	r, c, err := a.acmeClient(d)
	if err != nil {
		return nil, err
	}
	c.Deactivated = true
	return a.saveACMEAccount(r)
}

// RemoveACMEClient removes a client, whose certificates then give no access to secrets.
func (w *Writer) RemoveACMEClient(ctx context.Context, name, client string) error {
	return w.do(ctx, removeACMEClient, time.Time{},
		acmeData{Name: name, Client: identity.ACMEClient{ID: client}})
}

func (a *applier) removeACMEClient(d *acmeData) (any, error) {
	r, c, err := a.acmeClient(d)
	if err != nil {
		return nil, err
	}
	a.dropClient(r, *c)
	return a.saveACMEAccount(r)
}

// ChangeACMEClientKey gives the client c.ID the key c.PublicKey, whose thumbprint is c.ChangedKey. It returns ErrDenied
// unless the client's present key has the thumbprint oldKey, and ErrExists if a client of the account has the new one.
func (w *Writer) ChangeACMEClientKey(ctx context.Context, name, oldKey string, c identity.ACMEClient) error {
	return w.do(ctx, changeACMEClientKey, time.Time{},
		acmeData{Name: name, OldKey: oldKey, Client: c})
}

func (a *applier) changeACMEClientKey(d *acmeData) (any, error) {
	r, c, err := a.acmeClient(d)
	switch {
	case err != nil:
		return nil, err
	case c.Deactivated || c.Thumbprint() != d.OldKey:
		return nil, fmt.Errorf("%w: the ACME account key was deactivated or replaced during this request",
			identity.ErrDenied)
	case hasKey(r, d.Client.ChangedKey):
		return nil, fmt.Errorf("%w: the new ACME account key is already in use", identity.ErrExists)
	}
	c.PublicKey, c.ChangedKey = d.Client.PublicKey, d.Client.ChangedKey
	return a.saveACMEAccount(r)
}

// SetACMEContact replaces a client's contact.
func (w *Writer) SetACMEContact(ctx context.Context, name, client string, contact []string) error {
	return w.do(ctx, setACMEContact, time.Time{},
		acmeData{Name: name, Client: identity.ACMEClient{ID: client, Contact: contact}})
}

func (a *applier) setACMEContact(d *acmeData) (any, error) {
	r, c, err := a.acmeClient(d)
	if err != nil {
		return nil, err
	}
	c.Contact = d.Client.Contact
	return a.saveACMEAccount(r)
}

// SeeACMEClient records that a client has got a certificate.
func (w *Writer) SeeACMEClient(ctx context.Context, name, client string, now time.Time) error {
	return w.do(ctx, seeACMEClient, now,
		acmeData{Name: name, Client: identity.ACMEClient{ID: client}})
}

func (a *applier) seeACMEClient(d *acmeData) (any, error) {
	r, c, err := a.acmeClient(d)
	if err != nil {
		return nil, err
	}
	c.SeenAt = a.now.UTC()
	startCounting(r, c.SeenAt)
	return a.saveACMEAccount(r)
}
