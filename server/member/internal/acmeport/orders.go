package acmeport

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/smallstep/certificates/acme"

	"countersign.io/countersign/identity"
)

// An order's ID is its member's tag and a random part. Its certificate has the same ID, an authorization adds a dot and
// its index, and a challenge's ID is its type. Each getter returns a fresh copy in smallstep's types. Every status
// follows from the results of challenges, so smallstep's updates of orders and authorizations are not needed.

// orderOfPath returns the ID, or the start of it, of the order that a path is about; empty: none.
func orderOfPath(path string) string {
	kind, rest, _ := strings.Cut(strings.TrimPrefix(path, prefix), "/")
	if kind == "order" || kind == "authz" || kind == "challenge" || kind == "certificate" {
		return rest
	}
	return ""
}

func (r *request) describe(o *order) *acme.Order {
	r.orders.mu.Lock()
	defer r.orders.mu.Unlock()
	r.replaces = o.replaces
	begun := o.expires.Add(-orderLife)
	out := &acme.Order{
		ID: o.id, AccountID: accountID(o.account, o.client), ProvisionerID: r.provisioner.GetID(), Status: o.status(),
		ExpiresAt: o.expires, Identifiers: o.identifiers, NotBefore: begun, NotAfter: begun.Add(o.ttl),
	}
	for i, a := range o.authorizations {
		if out.AuthorizationIDs = append(out.AuthorizationIDs, o.id+"."+strconv.Itoa(i)); a.problem != nil {
			out.Error = a.problem
		}
	}
	if c := o.certificate; c != nil {
		out.CertificateID, out.NotBefore, out.NotAfter = o.id, c.NotBefore, c.NotAfter
	}
	return out
}

// errLostOrder has the type on which clients drop an order soonest: see docs/dev/ACME.md.
func errLostOrder(why string) *acme.Error {
	return problem(acme.ErrorUnauthorizedType, http.StatusNotFound, "%s. Place a new order", why)
}

// find returns an order of the client that has signed the request, and the request's payload.
func (r *request) find(ctx context.Context, id string) (*order, []byte, error) {
	payload, err := r.verified(ctx)
	if err != nil {
		return nil, nil, err
	}
	if r.found == nil || r.found.id != id { // the order lasts until the end of a request that has found it
		r.found = r.orders.get(id, r.cfg.Now())
	}
	switch o := r.found; {
	case o == nil:
		return nil, nil, errLostOrder("the order has expired, or the CA server that held it was restarted or removed")
	case o.account != r.account || o.client != r.client:
		return nil, nil, problem(acme.ErrorUnauthorizedType, http.StatusForbidden,
			"the order belongs to another account")
	}
	return r.found, payload, nil
}

func (r *request) findAuthorization(ctx context.Context, id string) (*authorization, []byte, error) {
	orderID, index, _ := strings.Cut(id, ".")
	o, payload, err := r.find(ctx, orderID)
	if err != nil {
		return nil, nil, err
	}
	i, err := strconv.Atoi(index)
	if err != nil || i < 0 || i >= len(o.authorizations) {
		return nil, nil, problem(acme.ErrorMalformedType, http.StatusNotFound, "the order has no such authorization")
	}
	return o.authorizations[i], payload, nil
}

// GetOrder also finalizes: see finalize.go.
func (r *request) GetOrder(ctx context.Context, id string) (*acme.Order, error) {
	o, payload, err := r.find(ctx, id)
	if err == nil && strings.HasSuffix(r.path, "/finalize") {
		err = r.finalize(ctx, o, payload)
	}
	if err != nil {
		return nil, err
	}
	return r.describe(o), nil
}

// GetOrdersByAccountID lists only the open orders that this member has.
func (r *request) GetOrdersByAccountID(_ context.Context, id string) ([]string, error) {
	account, client := splitAccountID(id)
	r.orders.mu.Lock()
	defer r.orders.mu.Unlock()
	ids := []string{}
	for _, o := range r.orders.byAccount[account] {
		if o.client == client && !o.over() && r.cfg.Now().Before(o.expires) {
			ids = append(ids, o.id)
		}
	}
	return ids, nil
}

func (r *request) UpdateOrder(context.Context, *acme.Order) error { return nil }

func (r *request) UpdateAuthorization(context.Context, *acme.Authorization) error { return nil }

func (r *request) GetAuthorization(ctx context.Context, id string) (*acme.Authorization, error) {
	a, _, err := r.findAuthorization(ctx, id)
	if err != nil {
		return nil, err
	}
	r.orders.mu.Lock()
	defer r.orders.mu.Unlock()
	out := &acme.Authorization{
		ID: id, AccountID: accountID(r.account, r.client), Identifier: acme.Identifier{Type: a.kind, Value: a.name},
		Status: a.status, Wildcard: a.wildcard, ExpiresAt: r.found.expires, Challenges: []*acme.Challenge{},
	}
	if a.status == acme.StatusDeactivated && r.proving == nil { // which smallstep does not know: see LinkAuthorization
		r.shown, out.Status = a.status, acme.StatusInvalid
	}
	for _, t := range a.offered {
		// RFC 8555, section 7.1.4: a decided authorization lists only the challenge that decided it.
		if a.status == acme.StatusPending || t == a.tried || strings.HasPrefix(r.path, prefix+"challenge/") {
			out.Challenges = append(out.Challenges, r.challenge(a, t))
		}
	}
	return out, nil
}

// LinkAuthorization is smallstep's last call before it sends an authorization.
func (r *request) LinkAuthorization(ctx context.Context, az *acme.Authorization) {
	if r.Linker.LinkAuthorization(ctx, az); r.shown != "" {
		az.Status = r.shown
	}
}

// statusProcessing is missing among smallstep's.
const statusProcessing acme.Status = "processing"

// challenge must be called with orders.mu held.
func (r *request) challenge(a *authorization, t acme.ChallengeType) *acme.Challenge {
	ch := &acme.Challenge{
		ID: string(t), AccountID: accountID(r.account, r.client), Value: a.name, Type: t, Token: a.token,
		Status: acme.StatusPending,
	}
	if t == a.tried {
		if ch.Status, ch.ValidatedAt, ch.Error = acme.StatusValid, a.validated, a.problem; a.problem != nil {
			ch.Status = acme.StatusInvalid
		} else if a.validated == "" {
			ch.Status = statusProcessing
		}
	}
	return ch
}

// GetChallenge decides whether the request validates the challenge, which smallstep does with any that is pending. An
// authorization gets one attempt, and none for a POST-as-GET.
func (r *request) GetChallenge(ctx context.Context, id, authorizationID string) (*acme.Challenge, error) {
	a, payload, err := r.findAuthorization(ctx, authorizationID)
	if err != nil {
		return nil, err
	}
	if !slices.Contains(a.offered, acme.ChallengeType(id)) {
		return nil, problem(acme.ErrorMalformedType, http.StatusNotFound, "the authorization has no such challenge")
	}
	if len(payload) > 0 && json.Unmarshal(payload, &struct{}{}) != nil { // RFC 8555, section 7.5.1
		return nil, problem(acme.ErrorMalformedType, 0, "the payload of a challenge response must be the JSON object "+
			"{}")
	}
	t := r.orders
	t.mu.Lock()
	defer t.mu.Unlock()
	ch := r.challenge(a, acme.ChallengeType(id))
	switch {
	case a.status == acme.StatusDeactivated:
		return nil, problem(acme.ErrorUnauthorizedType, http.StatusForbidden,
			"the authorization is deactivated. Place a new order")
	case len(payload) == 0 || a.tried != "":
		r.shown, ch.Status = ch.Status, statusProcessing
	case t.validating >= maxValidations || t.validations[r.account] >= maxAccountValidations:
		return nil, r.problemOf(fmt.Errorf("%w: too many challenges are being validated", identity.ErrExhausted),
			acme.ErrorMalformedType)
	default:
		a.tried, r.proving = ch.Type, a
		t.validating++
		t.validations[r.account]++
	}
	return ch, nil
}

// LinkChallenge is smallstep's last call before it sends a challenge.
func (r *request) LinkChallenge(ctx context.Context, ch *acme.Challenge, authorizationID string) {
	if r.Linker.LinkChallenge(ctx, ch, authorizationID); r.shown != "" {
		ch.Status = r.shown
	}
}

// UpdateChallenge stores the result of a validation. Every failure is final: smallstep would leave most of them
// pending, and clients would poll until they give up.
func (r *request) UpdateChallenge(_ context.Context, ch *acme.Challenge) error {
	if ch.Status == acme.StatusValid {
		r.valid.Add(1)
	} else {
		ch.Status, ch.Error = acme.StatusInvalid, challengeProblem(ch)
		r.failed.Add(1)
		r.report(ch.Error)
	}
	r.orders.mu.Lock()
	defer r.orders.mu.Unlock()
	a := r.proving
	if a.validated, a.problem = ch.ValidatedAt, ch.Error; a.status != acme.StatusDeactivated {
		a.status = ch.Status
	}
	return nil
}

// endValidation undoes what GetChallenge has reserved.
func (r *request) endValidation() {
	if r.proving == nil {
		return
	}
	t := r.orders
	t.mu.Lock()
	defer t.mu.Unlock()
	if r.proving.status == acme.StatusPending {
		r.proving.tried = ""
	}
	t.validating--
	if t.validations[r.account]--; t.validations[r.account] == 0 {
		delete(t.validations, r.account)
	}
}
