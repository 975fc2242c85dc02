// Package acmeaccounts is the cluster's side of ACME. This file gives the port (server/member/internal/acmeport) the
// accounts and the issuing path, clients.go changes their clients, revoke.go revokes for them, admin.go serves the
// admin calls, members.go reaches the other members, and holdings.go tells which certificates are in use. It knows
// nothing of the protocol.
package acmeaccounts

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/identities/issuance"
)

// Config is what a Service needs. Every field is required.
type Config struct {
	peers.Self
	Settings
	Store      Store
	Cluster    peers.View
	RPC        *rpc.Server
	Audit      rpc.Audit
	Access     *access.Service
	Issuer     *issuance.Service
	Ledger     *livesvids.Ledger
	Writes     *write.Path
	Seal, Open func(text, ad []byte) ([]byte, error)
	// Chain is authority.Service.AccountWarnings.
	Chain func(*identity.ACMEAccount) []string
	// CheckKey is revocations.Service.CheckACMEKey.
	CheckKey func(ctx context.Context, id string, key crypto.PublicKey) error
}

// Settings come from the owner of the server.
type Settings struct {
	// Dial connects to a member by api.ALPNMember. The connection is kept.
	Dial      func(identity.Member) (*grpc.ClientConn, error)
	Directory string  // the URL of this member's ACME directory; empty: it has no such port
	Journal   Journal // nil: a restart forgets who holds this member's certificates
}

// Store holds the accounts; package store documents the methods. The rules of server.State apply.
type Store interface {
	authn.Accounts
	accountWriter
	clientWriter
	revocationStore
	Revision() uint64
	SetACMEContact(ctx context.Context, name, client string, contact []string) error
}

type accountWriter interface {
	CreateACMEAccount(context.Context, identity.ACMEAccount) (identity.ACMEAccount, error)
	UpdateACMEAccount(context.Context, identity.ACMEAccount) (identity.ACMEAccount, error)
	RekeyACMEAccount(ctx context.Context, name string, b identity.ACMEBinding, keepClients bool,
		now time.Time) (identity.ACMEAccount, error)
	DeleteACMEAccount(ctx context.Context, name string, revision uint64) error
}

// Service serves the ACME and ACMEPeers APIs, and the port.
type Service struct {
	adminv1.UnsafeACMEServer
	memberv1.UnsafeACMEPeersServer
	cfg     Config
	started time.Time
	journal journal
	port    atomic.Pointer[Port]
	// misses limits the requests for something unknown, which anybody can send, and which wait for the leader.
	// Fewer can wait than a connection between members has streams.
	misses *rate.Limiter
	// rollovers limits the changes of account keys and contacts, which a client could repeat to fill the log.
	rollovers *rate.Limiter
	keys      keyIndex
	seeing    sync.Map // the clients whose SeenAt is being written, by ClientName

	mu    sync.Mutex
	conns map[link]*grpc.ClientConn // nil after Close
}

// New reads the journal, and starts nothing.
func New(cfg Config) *Service {
	s := &Service{
		cfg: cfg, started: time.Now(), misses: rate.NewLimiter(30, 100), rollovers: rate.NewLimiter(1, 100),
		conns: map[link]*grpc.ClientConn{},
	}
	s.openJournal()
	return s
}

// catchUpLimit is how long a lookup waits for the leader.
const catchUpLimit = 3 * time.Second

// lookUp returns what find finds. Before it gives up with identity.ErrNotFound, it makes sure that this member is not
// behind, because a client that has just joined at another member would give up too.
func (s *Service) lookUp(ctx context.Context, find func() *identity.ACMEAccount) (*identity.ACMEAccount, error) {
	if a := find(); a != nil {
		return a, nil
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpLimit)
	defer cancel()
	if !s.misses.Allow() {
		return nil, fmt.Errorf("%w: too many requests for unknown accounts", identity.ErrExhausted)
	}
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return nil, fmt.Errorf("%w: this member does not know the ACME account, and cannot reach the leader to check "+
			"whether it exists. Try again",
			identity.ErrUnavailable)
	}
	if a := find(); a != nil {
		return a, nil
	}
	return nil, identity.ErrNotFound
}

// AccountOf returns the account that has the client, or identity.ErrNotFound.
func (s *Service) AccountOf(ctx context.Context, name, client string) (*identity.ACMEAccount, error) {
	return s.lookUp(ctx, func() *identity.ACMEAccount {
		if a, ok := s.cfg.Store.ACMEAccount(name); ok && a.Client(client) != nil {
			return a
		}
		return nil
	})
}

// keySeparator stands between the account's name and the random part of a key ID.
const keySeparator = "_"

// BindingKey returns the HMAC key with this ID, or identity.ErrDenied.
func (s *Service) BindingKey(ctx context.Context, keyID string) ([]byte, error) {
	name, _, _ := strings.Cut(keyID, keySeparator)
	a, err := s.lookUp(ctx, func() *identity.ACMEAccount {
		if a, ok := s.cfg.Store.ACMEAccount(name); ok && a.KeyID == keyID && len(a.SealedKey) > 0 {
			return a
		}
		return nil
	})
	if errors.Is(err, identity.ErrNotFound) {
		return nil, fmt.Errorf("%w: the external account binding key is unknown, replaced or used up. An operator "+
			"can create a new key: `countersign acme account rekey NAME --keep-clients`", identity.ErrDenied)
	} else if err != nil {
		return nil, err
	}
	key, err := s.cfg.Open(a.SealedKey, identity.ACMEKeyAD(s.cfg.TrustDomain, a.Name))
	if err != nil {
		return nil, fmt.Errorf("%w: cannot decrypt the external account binding key: %v", identity.ErrUnavailable, err)
	}
	return key, nil
}

func (s *Service) subjects(account string) []string {
	if a, ok := s.cfg.Store.ACMEAccount(account); ok {
		return []string{a.SPIFFEID, a.Name}
	}
	return nil
}

// Refused records why a request was refused. The account and the client are empty unless the client has signed it.
func (s *Service) Refused(ctx context.Context, account, client string, err error) {
	s.cfg.RPC.RecordRefusal(ctx, audit.RequestACME, err, s.subjects(account), s.workload(account, client))
}

func (s *Service) workload(account, client string) []string {
	if account == "" {
		return nil
	}
	return issuance.ACMEWorkload(account, client)
}

// Check is issuance.Service.CheckACME.
func (s *Service) Check(o issuance.ACMEOrder) (*identity.ACMEAccount, error) {
	return s.cfg.Issuer.CheckACME(o)
}

// Issue is issuance.Service.IssueACME for a key that is not revoked, and keeps the client from counting as silent.
func (s *Service) Issue(ctx context.Context, o issuance.ACMEOrder,
	key crypto.PublicKey) (*issuance.ACMECertificate, error) {
	if a, ok := s.cfg.Store.ACMEAccount(o.Account); ok {
		if err := s.cfg.CheckKey(ctx, a.SPIFFEID, key); err != nil {
			return nil, err
		}
	}

	c, err := s.cfg.Issuer.IssueACME(ctx, o, key)
	if err == nil {
		s.see(ctx, o.Account, o.Client)
	}
	return c, err
}

// Fetched notes that the client has downloaded a certificate.
func (s *Service) Fetched(c *issuance.ACMECertificate) {
	s.cfg.Ledger.RecordFetched(c.Holding)
	s.noteFetched(c.Holding)
}
