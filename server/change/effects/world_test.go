package effects

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

const (
	home   = "spiffe://example.org/"
	agents = home + "countersign/agent/"
)

// Change names one desired record.
type Change struct {
	PutEntry                *identity.Entry
	PutRule                 *identity.Intention
	PutPolicy, DeletePolicy *secret.Policy

	DeleteEntry, DeleteRule, BanAgent, EvictAgent string
}

// view pairs the changes with the stored records.
func (w *world) view(changes ...Change) *view.View {
	v := view.New(w.state)
	for _, c := range changes {
		var pair view.Change
		switch key := cmp.Or(c.PutPolicy, c.DeletePolicy); {
		case c.PutEntry != nil, c.DeleteEntry != "":
			old, _ := w.state.Entry(cmp.Or(c.PutEntry, &identity.Entry{ID: c.DeleteEntry}).ID)
			pair = view.ChangeOf(old, c.PutEntry)
		case c.PutRule != nil, c.DeleteRule != "":
			old, _ := w.state.Intention(cmp.Or(c.PutRule, &identity.Intention{ID: c.DeleteRule}).ID)
			pair = view.ChangeOf(old, c.PutRule)
		case key != nil:
			old, _ := w.state.SecretPolicy(key.Prefix, key.ID)
			pair = view.ChangeOf(old, c.PutPolicy)
		default:
			old, _ := w.state.Agent(c.BanAgent + c.EvictAgent)
			if pair.Old = old; c.BanAgent != "" {
				pair.New = old
			}
		}
		v.Changes = append(v.Changes, pair)
	}
	return v
}

// reports judges the changes together.
func (w *world) reports(ctx context.Context, changes ...Change) (out []*Report) {
	v := w.view(changes...)
	judge := w.Judge(ctx, v)
	for _, c := range v.Changes {
		out = append(out, new(judge(c)))
	}
	return out
}

// world is a planner on a real store.
type world struct {
	*Planner
	t       *testing.T
	state   *storetest.State
	now     time.Time
	secrets []string
}

// withSecrets pretends that the world's secrets are stored, which would take a seal.
type withSecrets struct {
	*storetest.State
	w *world
}

func (s withSecrets) SecretNames(prefix, _ string, _ int) (page []string, _ string, _ error) {
	for _, name := range s.w.secrets {
		if secret.Covers(prefix, name) {
			page = append(page, name)
		}
	}
	return page, "", nil
}

func noWorkloads(context.Context, aggregate.Query) aggregate.Counts { return aggregate.Counts{} }

func newWorld(t *testing.T, level uint32, stored ...string) *world {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	w := &world{t: t, state: storetest.New(t, td, level), now: time.Now()}
	w.Planner = New(Config{
		Self:  peers.Self{TrustDomain: td, Now: func() time.Time { return w.now }},
		State: withSecrets{w.state, w}, Count: noWorkloads,
		Federation:  func(*identity.Entry) []string { return nil },
		Providers:   func(*identity.Entry) []string { return nil },
		ReadBarrier: func(context.Context) error { return nil },
		Leases:      w.state.Leases, ListLeases: w.listLeases, ListDatabases: listDatabases,
		KubernetesKeys: func(prefix string) []string {
			if secret.Covers(prefix, "transit/kube") {
				return []string{"kube"}
			}
			return nil
		},
	})
	for _, text := range stored {
		w.store(text)
	}
	return w
}

// store makes a change, or reads "cluster NAME [DEFAULT-ID]", "secret NAME", "definer NAME AGENT" or
// "agent KIND SEGMENT/NAME [NODE]".
func (w *world) store(text string) {
	w.t.Helper()
	switch words := strings.Fields(text); words[0] {
	case "cluster":
		_, err := w.state.PutKubeCluster(w.t.Context(), identity.KubeCluster{
			Name: words[1], Issuer: "https://" + words[1], Audience: "a", JWKS: []byte(`{"keys":[]}`),
			DefaultID: strings.Join(words[2:], ""),
		}, false)
		w.state.Must(err)
	case "secret":
		w.secrets = append(w.secrets, words[1])
	case "definer":
		w.storeDefiner(words[1], words[2])
	case "agent":
		a := identity.Agent{ID: agents + words[2], Kind: words[1], AttestedAt: w.now}
		a.Selectors = []identity.Selector{
			identity.Selector("agent:id:" + a.ID), identity.Selector("agent:kind:" + a.Kind),
		}
		if len(words) > 3 {
			a.KubeCluster, a.KubeNode = "main", words[3]
		}
		_, err := w.state.PutAgent(w.t.Context(), a)
		w.state.Must(err)
	default:
		w.state.Must(w.write(w.t.Context(), w.change(text)))
	}
}

func (w *world) write(ctx context.Context, c Change) (err error) {
	switch {
	case c.PutEntry != nil:
		if _, ok := w.state.Entry(c.PutEntry.ID); ok {
			_, err = w.state.UpdateEntry(ctx, w.now, *c.PutEntry, 0)
		} else {
			_, err = w.state.CreateEntry(ctx, w.now, *c.PutEntry)
		}
	case c.DeleteEntry != "":
		err = w.state.DeleteEntry(ctx, c.DeleteEntry)
	case c.PutRule != nil:
		if _, ok := w.state.Intention(c.PutRule.ID); ok {
			_, err = w.state.UpdateIntention(ctx, w.now, *c.PutRule, 0)
		} else {
			_, err = w.state.CreateIntention(ctx, w.now, *c.PutRule)
		}
	case c.DeleteRule != "":
		_, err = w.state.DeleteIntention(ctx, c.DeleteRule)
	case c.PutPolicy != nil:
		_, err = w.state.SetSecretPolicy(ctx, *c.PutPolicy, true)
	case c.DeletePolicy != nil:
		_, err = w.state.DeleteSecretPolicy(ctx, c.DeletePolicy.Prefix, c.DeletePolicy.ID, true)
	case c.BanAgent != "":
		err = w.state.BanAgent(ctx, c.BanAgent)
	default:
		w.t.Fatalf("cannot write %+v", c)
	}
	return err
}

func pattern(name string) identity.Pattern {
	if strings.HasPrefix(name, "spiffe://") {
		return identity.Pattern(name)
	}
	return identity.Pattern(home + name)
}

// change reads one of these. Names are relative to the trust domain, and @ stands for the start of agents' IDs.
//
//	entry ID NAME SELECTOR,... [ROLE] [downstream] [first|last] [DURATION] [DNS.NAME]
//	rule ID ACTION FROM TO [PORT] [/PATH] [shadow] [DURATION]
//	policy PREFIX NAME ACTION CAPABILITY,... [guarded]
//	-entry ID, -rule ID, -policy PREFIX NAME, ban AGENT, evict AGENT, unban AGENT
func (w *world) change(text string) Change {
	words := strings.Fields(strings.ReplaceAll(text, "@", agents))
	switch words[0] {
	case "entry":
		return Change{PutEntry: w.entry(words[1:])}
	case "rule":
		return Change{PutRule: w.rule(words[1:])}
	case "policy":
		can, err := secret.ParseCapabilities(strings.Split(words[4], ","))
		w.state.Must(err)
		return Change{PutPolicy: &secret.Policy{
			Prefix: words[1], ID: pattern(words[2]), Deny: words[3] == "deny", Can: can, Guarded: len(words) > 5,
		}}
	case "-entry":
		return Change{DeleteEntry: words[1]}
	case "-rule":
		return Change{DeleteRule: words[1]}
	case "-policy":
		return Change{DeletePolicy: &secret.Policy{Prefix: words[1], ID: pattern(words[2])}}
	case "ban":
		return Change{BanAgent: words[1]}
	}
	return Change{EvictAgent: words[1]}
}

func (w *world) entry(words []string) *identity.Entry {
	sel, err := identity.ParseSelectors(strings.Split(words[2], ","))
	w.state.Must(err)
	e := &identity.Entry{ID: words[0], SPIFFEID: home + words[1], Selectors: sel}
	for _, word := range words[3:] {
		if d, err := time.ParseDuration(word); err == nil {
			e.ExpiresAt = w.now.Add(d)
		} else if strings.Contains(word, ".") {
			e.DNSNames = append(e.DNSNames, word)
		} else if word == identity.DefaultFirst || word == identity.DefaultLast {
			e.KeepDefault = word
		} else if word == "downstream" {
			e.Downstream = true
		} else {
			e.AdminRole = identity.AdminRole(word)
		}
	}
	return e
}

func (w *world) rule(words []string) *identity.Intention {
	r := &identity.Intention{
		ID: words[0], Action: identity.Action(words[1]), From: pattern(words[2]), To: pattern(words[3]),
	}
	for _, word := range words[4:] {
		if d, err := time.ParseDuration(word); err == nil {
			r.ExpiresAt = w.now.Add(d)
		} else if port, err := strconv.ParseUint(word, 10, 16); err == nil {
			r.Ports = append(r.Ports, uint16(port))
		} else if word == "shadow" {
			r.Shadow = true
		} else {
			r.HTTP = append(r.HTTP, identity.HTTPMatch{Path: word})
		}
	}
	return r
}

// wantWarnings runs rows of what is stored, the changes, and a part of a warning; empty: there must be none.
// Semicolons separate the records.
func wantWarnings(t *testing.T, rows [][3]string) {
	t.Helper()
	split := func(s string) []string { return strings.FieldsFunc(s, func(r rune) bool { return r == ';' }) }
	for _, row := range rows {
		w := newWorld(t, store.Level, split(row[0])...)
		var changes []Change
		for _, text := range split(row[1]) {
			changes = append(changes, w.change(text))
		}
		var all []string
		for _, r := range w.reports(t.Context(), changes...) {
			for _, found := range r.Warnings {
				if !slices.Contains(warning.Names(), found.Name) {
					t.Errorf("%q: a warning without a name: %+v", row, found)
				}
				if all = append(all, found.Text); !found.Blocks() {
					all = append(all, "(inherited "+string(found.Name)+")")
				}
			}
		}
		got := strings.Join(all, "\n")
		if !strings.Contains(got, row[2]) || row[2] == "" && got != "" ||
			strings.Contains(got, "(inherited") != strings.Contains(row[2], "(inherited") ||
			strings.Contains(got, "%!") {
			t.Errorf("%q: got %q", row, got)
		}
	}
}
