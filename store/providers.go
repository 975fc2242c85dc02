package store

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

var providerTable = table[identity.Provider]{
	tableInfo: tableInfo{kind: kindProvider, bucket: "providers", level: level4},
	key:       func(r *identity.Provider) string { return r.Name },
	sample: `{"name":"ci","issuer":"https://ci.example.org","audience":"countersign",` +
		`"require":["repository_owner_id=4711"],"outlive":3600000000000}`,
	needs:    levelOfProvider,
	revision: func(r *identity.Provider) uint64 { return r.Revision },
	notify:   func(c *identity.Change, name string) { c.Provider = name },
}

const laterProvider = "a provider with --client-secret or --allow-no-nonce"

func levelOfProvider(p *identity.Provider) uint32 {
	if l := p.Login; l != nil && (l.ClientSecret != "" || l.AllowNoNonce) {
		return level5
	}
	return level4
}

// Provider returns the identity provider of that name.
func (s *Store) Provider(name string) (*identity.Provider, bool) { return providerTable.read(s, name) }

// Providers returns all identity providers, ordered by name.
func (s *Store) Providers() []identity.Provider { return providerTable.readAll(s) }

type putProviderData struct {
	Provider identity.Provider `json:"provider"`
	Replace  bool              `json:"replace,omitempty"`
}

// PutProvider registers an identity provider. It returns ErrExists if another has its issuer, or if the name is taken
// and replace is not set.
func (w *Writer) PutProvider(ctx context.Context, p identity.Provider, replace bool) (identity.Provider, error) {
	if err := identity.CheckProvider(&p); err != nil {
		return identity.Provider{}, err
	}
	if err := w.needLevel(levelOfProvider(&p), laterProvider); err != nil {
		return identity.Provider{}, err
	}
	return propose[identity.Provider](ctx, w, putProvider, time.Time{}, putProviderData{p, replace})
}

// DeleteProvider removes an identity provider, or returns ErrNotFound. The entries that name it stay.
func (w *Writer) DeleteProvider(ctx context.Context, name string) error {
	return w.do(ctx, deleteProvider, time.Time{}, keyData{name})
}

// newSince returns a number that no registration has had. An SVID names its provider by that number alone, and the
// providers of one transaction share a log index. So the top ten bits, which no index reaches, count them.
func (a *applier) newSince() uint64 {
	since := a.index | a.providersBegun<<54
	if a.undo != nil {
		a.providersBegun++
	}
	return since
}

func (a *applier) putProvider(d *putProviderData) (any, error) {
	p := d.Provider
	if err := checkKey("provider name", p.Name); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfProvider(&p), laterProvider); err != nil {
		return nil, err
	}
	if a.providersBegun >= identity.MaxProviders {
		return nil, fmt.Errorf("%w: more than %d providers at once", identity.ErrExhausted, identity.MaxProviders)
	}
	all, err := providerTable.all(a.state)
	if err != nil {
		return nil, err
	}
	p.Since, p.Revision = a.newSince(), a.index
	others := 0
	var old *identity.Provider
	for _, o := range all {
		switch {
		case o.Name == p.Name:
			old, p.ManagedBy = o, cmp.Or(p.ManagedBy, o.ManagedBy) // omitting the owner does not remove it
		case o.Overlaps(&p):
			return nil, fmt.Errorf("%w: provider %s has the same issuer, so a token could match both providers. "+
				"To accept another tenant, add a --require to the existing provider", identity.ErrExists, o.Name)
		default:
			others++
		}
	}
	switch {
	case others >= identity.MaxProviders:
		return nil, fmt.Errorf("%w: the limit of %d identity providers is reached. Delete a provider first",
			identity.ErrExhausted, others)
	case old != nil && !d.Replace:
		return nil, fmt.Errorf("%w: provider %s: use --replace, or choose another name", identity.ErrExists, p.Name)
	case old != nil && p.Continues(old):
		if p.Since, p.Revision = old.Since, old.Revision; same(&p, old) {
			return old, nil
		}
		p.Revision = a.index
		if old.Agents && !p.Agents {
			if err := a.renewAgents(func(r *identity.Agent) bool { return r.Provider == p.Name }); err != nil {
				return nil, err
			}
		}
	}
	return &p, providerTable.save(a, &p)
}

func (a *applier) deleteProvider(d *keyData) (any, error) {
	if !providerTable.has(a.state, d.Key) {
		return nil, fmt.Errorf("%w: provider %s. To list the identity providers, run: `countersign idp list`",
			identity.ErrNotFound, d.Key)
	}
	return nil, providerTable.remove(a, d.Key)
}
