package providers

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/checks"
)

// maxListed is how many entries a preview names.
const maxListed = 20

// With returns a Service that only checks, and judges by other records, such as those after a planned change.
func (s *Service) With(store Store, state State) *Service {
	cfg := s.cfg
	cfg.Store, cfg.State = store, state
	return New(cfg)
}

// Kind returns the kind of identity providers. after, from With, knows the records as they will be.
func (s *Service) Kind(after *Service) *write.Kind[identity.Provider] { return s.kind(after, &trial{}) }

// trial is what a member finds out about a provider before it is stored.
type trial struct {
	keyReplaced bool // the caller says that an exposed key is no longer in use
	keys        int
	problem     string // why the keys could not be fetched
}

func (s *Service) kind(after *Service, t *trial) *write.Kind[identity.Provider] {
	type provider = identity.Provider
	return &write.Kind[provider]{
		Table: "providers", Key: func(p *provider) string { return p.Name },
		Revision: func(r *provider) uint64 { return r.Revision },
		Call: func(old, next *provider) (string, any) {
			if next == nil {
				return adminv1.Providers_DeleteProvider_FullMethodName, &adminv1.ProviderRequest{Name: old.Name}
			}
			return adminv1.Providers_AddProvider_FullMethodName, Request(next, old != nil)
		},
		Plan: func(ctx context.Context, r *effects.Report, old, next *provider) (write.Write[provider], error) {
			if old != nil && (next == nil || !next.Continues(old)) {
				r.Lose("members no longer honour the SVIDs, database logins and admin roles obtained through "+
					"provider %s", old.Name)
			}
			if next == nil {
				after.describeDeletion(r, old)
				return write.ByKey[provider](s.cfg.Store.DeleteProvider, old.Name), nil
			}
			p := *next
			if err := after.try(ctx, r, &p, t); err != nil {
				return nil, err
			}
			effects.Examine(r, old, &p, func(p *provider) { after.examine(r, p) })
			s.describeChange(r, old, &p, t)
			if old != nil && !t.keyReplaced {
				keys := pubkeys.OfProvider(&p).Replacing(pubkeys.OfProvider(old))
				p.CAPEM, p.JWKS = keys.CA, keys.JWKS
			}
			return func(ctx context.Context) (provider, error) {
				return s.cfg.Store.PutProvider(ctx, p, old != nil)
			}, nil
		},
	}
}

// try checks a registration beside the kube clusters, leaves only public keys in it, and reads the provider's keys.
func (s *Service) try(ctx context.Context, r *effects.Report, p *identity.Provider, t *trial) error {
	for _, k := range s.cfg.State.KubeClusters() {
		if slices.Contains(k.Issuers(), p.Issuer) {
			return fmt.Errorf("%w: Kubernetes cluster %s has the same issuer as this identity provider. Select its "+
				"pods with \"k8s:\" selectors instead of adding a provider",
				identity.ErrExists, k.Name)
		}
	}
	keys, leftOut, err := pubkeys.OfProvider(p).Accept()
	if p.CAPEM, p.JWKS = keys.CA, keys.JWKS; err != nil || len(p.JWKS) == 0 && write.Offline(ctx) {
		return err
	}
	r.WarnAll(warning.KeysDropped, leftOut)
	if t.keys, err = s.cfg.Verifier.TryProvider(ctx, p); errors.Is(err, identity.ErrInvalid) {
		return err
	} else if err != nil {
		t.problem = checks.Reason(err)
		r.Warn(warning.Unreachable, "no token can be verified until the members reach the provider: %s", t.problem)
	}
	return nil
}

// examine says what is doubtful about a provider as it stands.
func (s *Service) examine(r *effects.Report, p *identity.Provider) {
	if r.WarnAll(warning.LoginSettings, s.loginWarnings(p)); p.Login != nil {
		return
	}
	if len(p.Require) == 0 && p.Preset != "aws" && p.Preset != "nomad" {
		r.Warn(warning.AnyTenant,
			"the provider has no --require condition. If its issuer also serves other organizations, their tokens "+
				"are accepted too")
	}
	if text := azureWarning(p); text != "" {
		r.Warn(warning.AnyTenant, "%s", text)
	}
}

// describeChange goes by the present entries and role bindings. Those that come with a provider are meant for it.
func (s *Service) describeChange(r *effects.Report, old, p *identity.Provider, t *trial) {
	verb, ends := "replaced", old != nil && !p.Continues(old)
	if old == nil {
		verb, old = "added", &identity.Provider{}
	}
	entries := s.entriesOf(p.Name)
	r.Summarize("provider %s would be %s, with the issuer %s and the audience %s; usable keys: %d",
		p.Name, verb, p.Issuer, p.Audience, t.keys)
	listEntries(r, entries, "would get")
	describeTrust(r, old, p)
	if p.Login != nil {
		if ends {
			r.Warn(warning.CredentialsEnd, "everybody must log in again, because the provider's issuer, client ID, "+
				"conditions or groups claim changed, or --allow-no-nonce was removed")
		}
		if n := s.countBindings(p.Name); n > 0 && (old.Issuer != p.Issuer || old.Login == nil) {
			// Naming another issuer for a provider asks for this. Records that wait for the name may be left over.
			r.WarnOrRefuse(old.Login == nil, warning.NameInUse, "people who log in with provider %s now get roles "+
				"from %s. If those are left from another provider, delete them, or choose another name",
				p.Name, prose.Count(n, "existing role binding", "existing role bindings"))
		}
		return
	}
	if old.Login != nil {
		r.Warn(warning.CredentialsEnd,
			"people can no longer log in with this provider, and their sessions have ended. To allow logins, add "+
				"--client-id")
	}
	if ends {
		r.Warn(warning.CredentialsEnd, "the provider's issuer, audience or conditions changed, so its workloads must "+
			"present their tokens again, and their database logins are revoked")
	}
	if old.Agents && !p.Agents {
		r.Warn(warning.CredentialsEnd, "the provider no longer admits agents, so the agents on its instances lose "+
			"their identities. To keep them, repeat this command with --agents")
	}
	if (old.Issuer != p.Issuer || old.Login != nil) && len(entries) > 0 {
		r.WarnOrRefuse(old.Issuer == "" || old.Login != nil, warning.NameInUse, "tokens of provider %s can now match "+
			"%s. If those are left from another provider, delete them, or choose another name",
			p.Name, prose.Count(len(entries), "existing entry", "existing entries"))
	}
	loose := slices.DeleteFunc(entries, func(e *identity.Entry) bool { return singlesOut(p, e) || !singlesOut(old, e) })
	if len(loose) > 0 {
		r.Warn(warning.LooseEntries, "%s (such as %s) can no longer issue admin IDs or guarded IDs, because the "+
			"provider now requires the selected claims of every token",
			prose.Count(len(loose), "entry", "entries"), loose[0].ID)
	}
}

// describeTrust says whose tokens count from now on.
func describeTrust(r *effects.Report, old, p *identity.Provider) {
	if old.Issuer != p.Issuer || old.Audience != p.Audience || !slices.Equal(old.Require, p.Require) ||
		old.JWKSURL != p.JWKSURL || !pubkeys.OfProvider(old).Public().Equal(pubkeys.OfProvider(p)) ||
		!proto.Equal(loginToWire(old.Login), loginToWire(p.Login)) {
		conditions, what := "", "entries"
		if len(p.Require) > 0 {
			conditions = " with " + strings.Join(p.Require, ", ")
		}
		if p.Login != nil {
			what = "role bindings"
		}
		r.Gain("tokens of %s%s match the %s for provider %s", identity.RedactURL(p.Issuer), conditions, what, p.Name)
	}
	if p.Agents && !old.Agents {
		r.Gain("machines with this provider's tokens may join as agents")
	} else if old.Agents && !p.Agents {
		r.Lose("agents that joined with this provider's tokens lose their identities")
	}
}

func (s *Service) describeDeletion(r *effects.Report, p *identity.Provider) {
	r.Summarize("provider %s would be deleted", p.Name)
	if p.Login != nil {
		r.Summarize("the sessions of the people who logged in with this provider would end")
	}
	if p.Agents {
		r.Summarize("the agents on the provider's instances would be rejected")
	}
	entries := s.entriesOf(p.Name)
	if listEntries(r, entries, "would no longer get"); len(entries) > 0 {
		r.Warn(warning.NameInUse, "%s to %s, and would match the tokens of a new provider with that name",
			prose.Count(len(entries), "entry still refers", "entries still refer"), p.Name)
	}
	if n := s.countBindings(p.Name); n > 0 {
		r.Warn(warning.NameInUse, "%s to %s, and would give roles to the people of a new provider with that name",
			prose.Count(n, "role binding still refers", "role bindings still refer"), p.Name)
	}
}

func listEntries(r *effects.Report, entries []*identity.Entry, verb string) {
	for _, e := range entries[:min(len(entries), maxListed)] {
		role := ""
		if e.Power() != "" {
			role = " and the admin role " + string(e.Power())
		}
		r.Summarize("tokens that match entry %s %s %s%s", e.ID, verb, e.SPIFFEID, role)
	}
	if len(entries) > maxListed {
		r.Summarize("%s the provider", prose.Count(len(entries)-maxListed, "more entry names", "more entries name"))
	}
}
