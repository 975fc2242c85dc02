package acmeaccounts

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/issuance"
)

type clientWriter interface {
	JoinACMEAccount(ctx context.Context, name, keyID string, c identity.ACMEClient) error
	DeactivateACMEClient(ctx context.Context, name, client string) error
	RemoveACMEClient(ctx context.Context, name, client string) error
	ChangeACMEClientKey(ctx context.Context, name, oldKey string, c identity.ACMEClient) error
	SeeACMEClient(ctx context.Context, name, client string, now time.Time) error
}

func clientName(account, client string) string { return account + keySeparator + client }

// keyIndex finds a client by the thumbprint of its present key.
type keyIndex struct {
	mu       sync.Mutex
	owners   map[string]keyOwner
	revision uint64 // of the store, when owners was last compared with it
	accounts uint64 // the highest revision of the accounts in owners
}

type keyOwner struct{ account, client string }

// KeyOwner returns the client whose present key has the thumbprint, as far as this member knows, or a nil account.
func (s *Service) KeyOwner(thumbprint string) (*identity.ACMEAccount, *identity.ACMEClient) {
	x := &s.keys
	x.mu.Lock()
	defer x.mu.Unlock()
	if revision := s.cfg.Store.Revision(); revision != x.revision {
		x.revision = revision
		x.update(s.cfg.Store.ACMEAccounts())
	}
	owner := x.owners[thumbprint]
	if a, ok := s.cfg.Store.ACMEAccount(owner.account); ok {
		if c := a.Client(owner.client); c != nil && c.Thumbprint() == thumbprint {
			return a, c
		}
	}
	return nil, nil
}

// update adds the accounts that were written since. It begins again if many of its keys have ended, or if the state
// may have been replaced by an older one.
func (x *keyIndex) update(all []identity.ACMEAccount) {
	newest, clients := uint64(0), 0
	for i := range all {
		newest, clients = max(newest, all[i].Revision), clients+len(all[i].Clients)
	}
	if x.owners == nil || newest < x.accounts || len(x.owners) > 2*clients {
		x.accounts, x.owners = 0, map[string]keyOwner{}
	}
	for _, a := range all {
		if a.Revision > x.accounts {
			for _, c := range a.Clients {
				x.owners[c.Thumbprint()] = keyOwner{a.Name, c.ID}
			}
		}
	}
	x.accounts = newest
}

// ConfirmKeyOwner is KeyOwner, but catches up with the leader before it returns identity.ErrNotFound.
func (s *Service) ConfirmKeyOwner(ctx context.Context,
	thumbprint string) (a *identity.ACMEAccount, c *identity.ACMEClient, err error) {
	_, err = s.lookUp(ctx, func() *identity.ACMEAccount {
		a, c = s.KeyOwner(thumbprint)
		return a
	})
	return a, c, err
}

// KeyChanged reports whether a client's key no longer has the thumbprint, once this member has caught up.
func (s *Service) KeyChanged(ctx context.Context, account, client, thumbprint string) bool {
	_, err := s.lookUp(ctx, func() *identity.ACMEAccount {
		a, ok := s.cfg.Store.ACMEAccount(account)
		if ok && a.Client(client) != nil && a.Client(client).Thumbprint() != thumbprint {
			return a
		}
		return nil
	})
	return err == nil
}

// Join adds a client that has signed with the binding key to that key's account, whose name it returns.
func (s *Service) Join(ctx context.Context, keyID string, c identity.ACMEClient) (account string, err error) {
	account, _, _ = strings.Cut(keyID, keySeparator)
	c.JoinedAt = s.cfg.Now().UTC()
	var details audit.Details
	if a, ok := s.cfg.Store.ACMEAccount(account); ok {
		if gone := a.Displaced(c.JoinedAt); gone != nil {
			details = audit.Details{{Key: "replaces", Value: gone.ID}}
		}
	}
	return account, s.change(ctx, audit.JoinACME, account, c.ID, details, func() error {
		return s.cfg.Store.JoinACMEAccount(ctx, account, keyID, c)
	})
}

// Deactivate ends a client at its own request.
func (s *Service) Deactivate(ctx context.Context, account, client string) error {
	return s.change(ctx, audit.DeactivateACME, account, client, nil, func() error {
		return s.cfg.Store.DeactivateACMEClient(ctx, account, client)
	})
}

// ChangeKey is store.Writer.ChangeACMEClientKey, for a client that has signed with both keys.
func (s *Service) ChangeKey(ctx context.Context, account, oldKey string, c identity.ACMEClient) error {
	if !s.rollovers.Allow() {
		return fmt.Errorf("%w: too many ACME account key changes. Try again later", identity.ErrExhausted)
	}
	details := audit.Details{{Key: "key", Value: c.ChangedKey}}
	return s.change(ctx, audit.ChangeACMEKey, account, c.ID, details, func() error {
		return s.cfg.Store.ChangeACMEClientKey(ctx, account, oldKey, c)
	})
}

// SetContact replaces a client's contact at its own request. It decides nothing, so it has no audit record.
func (s *Service) SetContact(ctx context.Context, account, client string, contact []string) error {
	if !s.rollovers.Allow() {
		return fmt.Errorf("%w: too many ACME account updates. Try again later", identity.ErrExhausted)
	}
	return s.cfg.Store.SetACMEContact(ctx, account, client, contact)
}

// change records a client's change of an account before it is made.
func (s *Service) change(ctx context.Context, action audit.Action, account, client string, details audit.Details,
	write func() error) error {
	e := s.cfg.RPC.Event(ctx, action, audit.OK)
	e.Subjects, e.Workload, e.Details = s.subjects(account), issuance.ACMEWorkload(account, client), details
	return s.recorded(ctx, e, write)
}

func (s *Service) recorded(ctx context.Context, e audit.Event, write func() error) error {
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return err
	}
	err := write()
	if err != nil {
		s.cfg.RPC.RecordFailure(e, err)
	}
	return err
}

const (
	seeEvery = 7 * 24 * time.Hour // so a client costs one write a week, however many certificates it gets
	seeLimit = time.Second
)

// see renews a client's SeenAt if that is due. A failure costs no certificate: the next one tries again.
func (s *Service) see(ctx context.Context, account, client string) {
	now := s.cfg.Now()
	a, ok := s.cfg.Store.ACMEAccount(account)
	if !ok || a.Client(client) == nil || now.Sub(a.Client(client).SeenAt).Abs() < seeEvery {
		return
	}
	name := clientName(account, client)
	if _, running := s.seeing.LoadOrStore(name, true); running {
		return
	}
	defer s.seeing.Delete(name)
	ctx, cancel := context.WithTimeout(ctx, seeLimit)
	defer cancel()
	err := s.cfg.Store.SeeACMEClient(ctx, account, client, now)
	if err != nil {
		s.cfg.Log.Debug("cannot record an ACME client's renewal", "client", name, "error", err)
	}
}

func (s *Service) clientsToWire(a *identity.ACMEAccount) (out []*adminv1.ACMEAccount_Client) {
	now := s.cfg.Now()
	for _, c := range a.Clients {
		out = append(out, &adminv1.ACMEAccount_Client{
			Id: c.ID, Name: clientName(a.Name, c.ID), JoinedAt: api.TimeToWire(c.JoinedAt),
			SeenAt: api.TimeToWire(c.SeenAt), Deactivated: c.Deactivated, Silent: c.Silent(now),
		})
	}
	return out
}

// RemoveACMEClient removes one client of an account.
func (s *Service) RemoveACMEClient(ctx context.Context,
	req *adminv1.RemoveACMEClientRequest) (*adminv1.RemoveACMEClientResponse, error) {
	a, err := s.find(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	rpc.About(ctx, a.SPIFFEID)
	if _, err := s.commitAs(ctx, a, a, func(ctx context.Context) (none identity.ACMEAccount, _ error) {
		return none, s.cfg.Store.RemoveACMEClient(ctx, req.Name, req.Client)
	}); err != nil {
		return nil, fmt.Errorf("removing the ACME client: %w", err)
	}
	return &adminv1.RemoveACMEClientResponse{}, nil
}
