package store

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

var acmeTable = table[identity.ACMEAccount]{
	tableInfo: tableInfo{kind: kindACMEAccount, bucket: "acme_accounts", level: level4, strandedAs: "ACME account "},
	name:      "acme_account",
	key:       func(r *identity.ACMEAccount) string { return r.Name },
	sample: `{"name":"shop","spiffe_id":"spiffe://example.org/shop","dns_names":["*.shop.example.org"],` +
		`"challenges":["dns-01"],"ttl":86400000000000,"max_clients":2,"key_id":"K",` +
		`"clients":[{"id":"c","public_key":"AA==","joined_at":"2030-01-01T00:00:00Z"}]}`,
	check:    identity.CheckACMEAccount,
	needs:    levelOfACMEAccount,
	revision: func(r *identity.ACMEAccount) uint64 { return r.Revision },
	sealed: []sealedField[identity.ACMEAccount]{
		{"key", func(r *identity.ACMEAccount) *[]byte { return &r.SealedKey }},
	},
	notify: func(c *identity.Change, name string) { c.ACMEAccount = name },
	// The key may have been used since the backup, and would then admit a second set of clients.
	rewrite: func(r *identity.ACMEAccount, _ time.Time) (changed bool) {
		changed, r.SealedKey = len(r.SealedKey) > 0, nil
		return changed
	},
}

const laterACMERules = "an ACME account with a --ttl above 24h, a name with **, --ip or --common-name"

func levelOfACMERules(r *identity.ACMERules) uint32 {
	anyDepth := slices.ContainsFunc(r.DNSNames, func(name string) bool { return strings.HasPrefix(name, "**") })
	if r.TTL > identity.MaxX509TTL || anyDepth || len(r.IPAddresses) > 0 || r.CommonName != "" {
		return level5
	}
	return level4
}

func levelOfACMEAccount(r *identity.ACMEAccount) uint32 {
	if slices.ContainsFunc(r.Clients, func(c identity.ACMEClient) bool { return len(c.Contact) > 0 }) {
		return level6
	}
	if r.LongestTTL != 0 || slices.ContainsFunc(r.Clients, func(c identity.ACMEClient) bool {
		return c.Generation != 0 || c.ChangedKey != "" || !c.SeenAt.IsZero()
	}) {
		return level5
	}
	return levelOfACMERules(&r.ACMERules)
}

// ACMEAccount returns the ACME account of that name.
func (s *Store) ACMEAccount(name string) (*identity.ACMEAccount, bool) {
	return acmeTable.read(s, name)
}

// ACMEAccounts returns all ACME accounts, ordered by name.
func (s *Store) ACMEAccounts() []identity.ACMEAccount { return acmeTable.readAll(s) }

// acmeData is the data of every command on an ACME account. Each command says which fields it reads.
type acmeData struct {
	Name        string               `json:"name"`
	IfRevision  uint64               `json:"if_revision,omitempty"` // 0: any
	SPIFFEID    string               `json:"spiffe_id,omitempty"`
	Rules       identity.ACMERules   `json:"rules,omitzero"`
	Binding     identity.ACMEBinding `json:"binding,omitzero"`
	KeepClients bool                 `json:"keep_clients,omitempty"`
	Client      identity.ACMEClient  `json:"client,omitzero"`
	OldKey      string               `json:"old_key,omitempty"`
}

func (w *Writer) proposeACME(ctx context.Context, typ string, now time.Time,
	d acmeData) (identity.ACMEAccount, error) {
	if err := w.needLevel(levelOfACMERules(&d.Rules), laterACMERules); err != nil {
		return identity.ACMEAccount{}, err
	}
	return propose[identity.ACMEAccount](ctx, w, typ, now, d)
}

// acmeAccount returns the account that a command changes, with its next revision.
func (a *applier) acmeAccount(d *acmeData) (*identity.ACMEAccount, error) {
	r, err := acmeTable.get(a.state, d.Name)
	switch {
	case err != nil:
		return nil, err
	case r == nil:
		return nil, fmt.Errorf("%w: ACME account %.100q. To list the accounts, run: `countersign acme account list`",
			identity.ErrNotFound, d.Name)
	case d.IfRevision != 0 && d.IfRevision != r.Revision:
		return nil, fmt.Errorf("%w: ACME account %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, d.Name, r.Revision, d.IfRevision)
	}
	r.Revision = a.index
	return r, nil
}

func (a *applier) saveACMEAccount(r *identity.ACMEAccount) (any, error) {
	if err := identity.CheckACMEAccount(r); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfACMEAccount(r), laterACMERules); err != nil {
		return nil, err
	}
	return r, acmeTable.save(a, r)
}

// CreateACMEAccount stores an account without clients, or returns ErrExists.
func (w *Writer) CreateACMEAccount(ctx context.Context, r identity.ACMEAccount) (identity.ACMEAccount, error) {
	return w.proposeACME(ctx, createACMEAccount, time.Time{},
		acmeData{Name: r.Name, SPIFFEID: r.SPIFFEID, Rules: r.ACMERules, Binding: r.ACMEBinding})
}

func (a *applier) createACMEAccount(d *acmeData) (any, error) {
	if acmeTable.has(a.state, d.Name) {
		return nil, fmt.Errorf("%w: ACME account %s. Update it, or choose another name. To get a binding key for "+
			"another client, run: `countersign acme account rekey %s --keep-clients`",
			identity.ErrExists, d.Name, d.Name)
	}
	count := 0
	if err := acmeTable.in(a.state).ForEach(func(_, _ []byte) error { count++; return nil }); err != nil {
		return nil, err
	}
	if count >= identity.MaxACMEAccounts {
		return nil, fmt.Errorf("%w: the limit of %d ACME accounts is reached. Delete an account first",
			identity.ErrExhausted, count)
	}
	return a.saveACMEAccount(&identity.ACMEAccount{
		Name: d.Name, SPIFFEID: d.SPIFFEID, ACMERules: d.Rules, ACMEBinding: d.Binding,
		Since: a.index, Revision: a.index,
	})
}

// UpdateACMEAccount replaces the rules of an account. It must have r's SPIFFE ID, and r's revision unless that is 0.
func (w *Writer) UpdateACMEAccount(ctx context.Context, r identity.ACMEAccount) (identity.ACMEAccount, error) {
	return w.proposeACME(ctx, updateACMEAccount, time.Time{},
		acmeData{Name: r.Name, IfRevision: r.Revision, SPIFFEID: r.SPIFFEID, Rules: r.ACMERules})
}

func (a *applier) updateACMEAccount(d *acmeData) (any, error) {
	r, err := a.acmeAccount(d)
	switch {
	case err != nil:
		return nil, err
	case d.SPIFFEID != r.SPIFFEID:
		return nil, fmt.Errorf("%w: ACME account %s has the ID %s, which cannot change: create another account",
			identity.ErrPrecondition, r.Name, r.SPIFFEID)
	case d.Rules.MaxClients < a.placesTaken(r, time.Time{}):
		return nil, a.orDeleteClient(fmt.Errorf("%w: ACME account %s has more clients than the new limit. Set "+
			`--clients to at least %d, or remove all clients with "countersign acme account rekey NAME"`,
			identity.ErrPrecondition, r.Name, a.placesTaken(r, time.Time{})))
	}
	if d.Rules.MaxClients < r.MaxClients && d.Rules.MaxClients == a.placesTaken(r, time.Time{}) {
		r.SealedKey = nil // as after the last join
	}
	if r.TTL > identity.MaxX509TTL && d.Rules.TTL < r.TTL {
		r.LongestTTL = max(r.LongestTTL, r.TTL)
	}
	r.ACMERules = d.Rules
	return a.saveACMEAccount(r)
}

// RekeyACMEAccount replaces the binding key of an account. Unless keepClients is set, it also removes the account's
// clients and begins a new Since. The places of the clients that are silent at that time are free.
func (w *Writer) RekeyACMEAccount(ctx context.Context, name string, b identity.ACMEBinding, keepClients bool,
	now time.Time) (identity.ACMEAccount, error) {
	return w.proposeACME(ctx, rekeyACMEAccount, now, acmeData{Name: name, Binding: b, KeepClients: keepClients})
}

func (a *applier) rekeyACMEAccount(d *acmeData) (any, error) {
	r, err := a.acmeAccount(d)
	switch {
	case err != nil:
		return nil, err
	case !d.KeepClients:
		r.Clients, r.Since, r.LongestTTL = nil, a.index, 0
	case a.placesTaken(r, a.now) >= r.MaxClients:
		return nil, a.orDeleteClient(fmt.Errorf("%w: ACME account %s has reached its client limit. To raise the "+
			"limit, run: `countersign acme account update %s --clients %d`",
			identity.ErrPrecondition, r.Name, r.Name, r.MaxClients+1))
	case len(r.Clients) > 0:
		d.Binding.BySecurity = d.Binding.BySecurity && r.BySecurity
	}
	r.ACMEBinding = d.Binding
	return a.saveACMEAccount(r)
}

// DeleteACMEAccount removes an account, which must be at the revision unless that is 0.
func (w *Writer) DeleteACMEAccount(ctx context.Context, name string, revision uint64) error {
	_, err := w.proposeACME(ctx, deleteACMEAccount, time.Time{}, acmeData{Name: name, IfRevision: revision})
	return err
}

func (a *applier) deleteACMEAccount(d *acmeData) (any, error) {
	r, err := a.acmeAccount(d)
	if err != nil {
		return nil, err
	}
	r.SealedKey = nil
	return r, acmeTable.remove(a, d.Name)
}
