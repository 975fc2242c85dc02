package acmeport

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/smallstep/certificates/acme"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/identities/issuance"
)

// The limits of one member. An order that is over makes room for a new one; an open order does not.
const (
	orderLife             = time.Hour
	maxAccountOrders      = 512
	maxOrders             = 16384
	maxAccountValidations = maxAccountOrders // at a time; some clients run all their orders at once, and never retry
	maxValidations        = 2048
)

// order holds everything that belongs to one order, so that it all ends together.
type order struct {
	id, account, client string
	expires             time.Time
	names, addresses    []string          // sorted
	commonName          string            // the account's
	noCommonName        bool              // the certificate is to be without it
	identifiers         []acme.Identifier // as the client has sent them
	ttl                 time.Duration
	replaces            string
	authorizations      []*authorization

	finalizing  sync.Mutex                // is held while the certificate is being made
	keyHash     [32]byte                  // of the certificate's key; guarded by finalizing
	certificate *issuance.ACMECertificate // guarded by orders.mu
}

type authorization struct {
	name, token string
	kind        acme.IdentifierType
	wildcard    bool
	offered     []acme.ChallengeType

	// These are guarded by orders.mu.
	status    acme.Status        // pending, valid, invalid or deactivated
	tried     acme.ChallengeType // the challenge that decided, or is being validated; empty: none
	validated string
	problem   *acme.Error
}

func (o *order) asked() issuance.ACMEOrder {
	return issuance.ACMEOrder{
		Account: o.account, Client: o.client, Names: o.names, Addresses: o.addresses, NoCommonName: o.noCommonName,
	}
}

// has reports whether the client has ordered the name.
func (o *order) has(name string) bool {
	return slices.ContainsFunc(o.identifiers,
		func(id acme.Identifier) bool { return strings.EqualFold(id.Value, name) })
}

// status must be called with orders.mu held.
func (o *order) status() acme.Status {
	has := func(s acme.Status) bool {
		return slices.ContainsFunc(o.authorizations, func(a *authorization) bool { return a.status == s })
	}
	switch {
	case o.certificate != nil:
		return acme.StatusValid
	case has(acme.StatusInvalid), has(acme.StatusDeactivated):
		return acme.StatusInvalid
	case has(acme.StatusPending):
		return acme.StatusPending
	}
	return acme.StatusReady
}

func (o *order) over() bool { s := o.status(); return s == acme.StatusValid || s == acme.StatusInvalid }

// orders is this member's table of orders.
type orders struct {
	mu          sync.Mutex
	byID        map[string]*order
	byAccount   map[string][]*order // oldest first
	swept       time.Time
	validations map[string]int // that are running, by account
	validating  int
}

func newOrders() *orders {
	return &orders{byID: map[string]*order{}, byAccount: map[string][]*order{}, validations: map[string]int{}}
}

func (t *orders) count() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.byID)
}

func (t *orders) get(id string, now time.Time) *order {
	t.mu.Lock()
	defer t.mu.Unlock()
	if o := t.byID[id]; o != nil && now.Before(o.expires) {
		return o
	}
	return nil
}

func (t *orders) add(o *order, now time.Time) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if now.Sub(t.swept).Abs() > time.Minute {
		t.swept = now
		for _, old := range t.byID {
			if !now.Before(old.expires) {
				t.remove(old)
			}
		}
	}
	if len(t.byAccount[o.account]) >= maxAccountOrders && !t.evict(o.account) {
		return fmt.Errorf("%w: ACME account %s has reached the limit of %d open orders on this member. Finish some, "+
			"or wait up to an hour for them to expire",
			identity.ErrExhausted, o.account, maxAccountOrders)
	}
	for account := range t.byAccount {
		if len(t.byID) < maxOrders || t.evict(account) {
			break
		}
	}
	if len(t.byID) >= maxOrders {
		return fmt.Errorf("%w: this member has reached the limit of %d open ACME orders. Try again later",
			identity.ErrExhausted, maxOrders)
	}
	t.byID[o.id], t.byAccount[o.account] = o, append(t.byAccount[o.account], o)
	return nil
}

// evict removes an account's oldest order that is over.
func (t *orders) evict(account string) bool {
	i := slices.IndexFunc(t.byAccount[account], (*order).over)
	if i >= 0 {
		t.remove(t.byAccount[account][i])
	}
	return i >= 0
}

func (t *orders) remove(o *order) {
	delete(t.byID, o.id)
	rest := slices.DeleteFunc(t.byAccount[o.account], func(x *order) bool { return x == o })
	if t.byAccount[o.account] = rest; len(rest) == 0 {
		delete(t.byAccount, o.account)
	}
}
