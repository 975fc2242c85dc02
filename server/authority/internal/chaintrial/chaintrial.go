// Package chaintrial finds out what does not work under an authority's chain.
package chaintrial

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/authority/keyreuse"
	"countersign.io/countersign/server/calls/state"
)

// Settings are the parts of a member's configuration that put names into certificates.
type Settings struct {
	ACMEHost      string // the name in the ACME port's certificate; empty: the cluster signs none
	HashedSubject bool   // see ca.Config
}

// Trial tries chains against one cluster's records. It is safe for concurrent use.
type Trial struct {
	Settings
	TrustDomain string
	State       state.Reader
	Now         func() time.Time

	prepared, active, proposed nameTrial
}

const (
	// trialTime bounds one call's work on names, because the leader's loop must stay free for an emergency. The next
	// call continues where this one stopped.
	trialTime = 2 * time.Second
	// maxBreakages is how many failures are reported by name.
	maxBreakages = 5
)

var errTrialUnfinished = errors.New("not all entries have been tried yet")

// Breakage is one thing that fails under a chain.
type Breakage struct {
	who, what string
	Verifiers []string // those that reject the certificate, if that is the failure
	reason    string   // theirs
	Remedy    string
	// Holds says that the thing works under the old chain, so that the new one should not sign yet.
	Holds       bool
	Partly      bool // only some values of a placeholder fail
	Unsupported bool // a verifier rejects a whole type of constraint, which never holds a chain
}

func (b Breakage) String() string { return b.who + " " + b.what }

// Minor reports whether the failure deserves only a notice.
func (b Breakage) Minor() bool { return b.Partly || b.Unsupported }

func holds(b Breakage) bool { return b.Holds }

// Try returns what fails under next, the gravest first. The error says what the list lacks.
func (t *Trial) Try(ctx context.Context, old, next *identity.Authority) ([]Breakage, error) {
	return shorten(t.tryAll(ctx, old, next))
}

// TryHolds is Try for only those things that work under old.
func (t *Trial) TryHolds(ctx context.Context, old, next *identity.Authority) ([]Breakage, error) {
	all, err := t.tryAll(ctx, old, next)
	return shorten(slices.DeleteFunc(all, func(b Breakage) bool { return !b.Holds }), err)
}

func shorten(all []Breakage, err error) ([]Breakage, error) {
	if more := len(all) - maxBreakages; more > 0 {
		return all[:maxBreakages], cmp.Or(err, fmt.Errorf("the list of failures leaves out %d more", more))
	}
	return all, err
}

func (t *Trial) tryAll(ctx context.Context, old, next *identity.Authority) (_ []Breakage, err error) {
	var chains change
	if chains.next, err = t.readChain(next); err != nil {
		return nil, err
	}
	if chains.old, err = t.readChain(old); err != nil {
		return nil, err
	}

	names, err := t.tryNames(ctx, old, next, chains)
	all := slices.Concat(t.trySubjects(ctx, chains), t.tryPartners(old, next), names)
	for i := range all {
		all[i].Holds = all[i].Holds && next.State != identity.AuthorityActive
	}

	rank := func(b Breakage) int {
		switch {
		case b.Holds:
			return 0
		case b.Minor():
			return 2
		}
		return 1
	}
	slices.SortStableFunc(all, func(a, b Breakage) int { return rank(a) - rank(b) })
	return all, err
}

// tryPartners applies the rule by which a partner accepts our bundle. A partner that rejects the bundle keeps its
// earlier copy, so calls work until a root signs that the copy lacks.
func (t *Trial) tryPartners(old, next *identity.Authority) (broken []Breakage) {
	prepared := next.State == identity.AuthorityPrepared
	if prepared && rootcert.In(next.Anchor(), old.Anchor()) {
		return nil
	}

	td := t.TrustDomain
	for _, f := range t.State.Federations() {
		theirs := new(identity.Bundle)
		if f.Bundle != nil {
			theirs.X509 = f.Bundle.X509
		}
		rejects := func(roots ...[]byte) bool {
			return keyreuse.Check(td, &identity.FederatedBundle{X509: roots}, f.TrustDomain, theirs) != nil
		}
		failsToday := prepared && rejects(old.Anchor())
		if !failsToday && rejects(t.State.Bundle().X509...) {
			broken = append(broken, Breakage{
				who:    "federated trust domain " + f.TrustDomain,
				what:   "rejects our bundle and the SVIDs under any new root, because one of our roots is also theirs",
				Remedy: "give each trust domain its own root, even with ca.name_constraint",
				Holds:  true,
			})
		}
	}
	return broken
}

// nameTrial remembers the verdicts on one pair of authorities, because each name costs a signature and a verification.
type nameTrial struct {
	mu        sync.Mutex
	pair      [2]string
	chains    change
	old, next rehearsal
	verdicts  map[string][]Breakage // by the names; empty: they work
	broken    []Breakage
	revision  uint64 // of the state, when broken was complete
}

// reset starts over with another pair of authorities. The caller holds mu.
func (t *nameTrial) reset(old, next *identity.Authority, chains change) error {
	underNext, nextErr := ca.Rehearse(old, next)
	underOld, oldErr := ca.Rehearse(old, old)
	if err := cmp.Or(nextErr, oldErr); err != nil {
		return fmt.Errorf("the name constraints cannot be read: %w", err)
	}
	t.pair, t.chains, t.old, t.next = [2]string{old.ID, next.ID}, chains, underOld, underNext
	t.verdicts, t.broken, t.revision = map[string][]Breakage{}, nil, 0
	return nil
}

// tryNames tries the names of the cluster's own ports, and of all entries and ACME accounts.
func (t *Trial) tryNames(ctx context.Context, old, next *identity.Authority, chains change) ([]Breakage, error) {
	if !chains.next.constrains {
		return nil, nil
	}
	memo, signs := &t.prepared, next.State == identity.AuthorityActive
	if signs {
		memo = &t.active
	}
	ctx, cancel := context.WithTimeout(ctx, trialTime)
	defer cancel()
	memo.mu.Lock()
	defer memo.mu.Unlock()

	if memo.pair != [2]string{old.ID, next.ID} {
		if err := memo.reset(old, next, chains); err != nil {
			return nil, err
		}
	}
	revision := t.State.Revision()
	if memo.revision == revision {
		return memo.broken, nil
	}

	var broken []Breakage
	current := map[string][]Breakage{}
	for who, names := range t.certifiedNames() {
		key := fmt.Sprint(names.DNSNames, names.IPAddresses, names.CommonName)
		verdict, known := memo.verdicts[key]
		if !known {
			if ctx.Err() != nil {
				return broken, errTrialUnfinished
			}
			verdict = slices.Concat(memo.judge(names, signs), memo.tryVerifiers(names))
		}
		memo.verdicts[key], current[key] = verdict, verdict
		for _, b := range verdict {
			b.who = who
			if len(b.Verifiers) > 0 {
				b.who = "the certificate of " + who
			}
			broken = append(broken, b)
		}
	}

	// An ACME account has one order for each name, and they may all fail for its common name.
	broken = slices.CompactFunc(broken, func(a, b Breakage) bool {
		return a.who == b.who && a.what == b.what && a.Holds == b.Holds
	})
	slices.SortStableFunc(broken, func(a, b Breakage) int { return cmp.Compare(a.who, b.who) })
	memo.verdicts, memo.broken, memo.revision = current, broken, revision
	return broken, nil
}

// judge words the verdict of package ca on one certificate's names.
func (t *nameTrial) judge(names identity.Issuance, signs bool) []Breakage {
	if t.next == nil {
		return nil
	}
	lost, refused := t.next(names)
	if lost == nil && (refused == nil || !signs) {
		return nil
	}

	b := Breakage{
		what: "gets no certificate", Remedy: "change the names, or the upstream CA's name constraints", Holds: true,
	}
	if refused == nil {
		b.what, b.Partly = "gets no certificate for some of its possible names", true
	}
	b.what += ", because " + strings.TrimPrefix(cmp.Or(refused, lost).Error(), identity.ErrInvalid.Error()+": ")
	return []Breakage{b}
}

// certifiedNames yields the names that must fit into one certificate, with the record that asks for them.
func (t *Trial) certifiedNames() iter.Seq2[string, identity.Issuance] {
	return func(yield func(string, identity.Issuance) bool) {
		// The other ports have certificates from elsewhere, or only a SPIFFE ID, which trySubjects tries.
		if t.ACMEHost != "" && !yield("the ACME port (acme_server.url)", namesOfHost(t.ACMEHost)) {
			return
		}

		now := t.Now()
		for e := range t.State.EntriesFor(func(string) bool { return true }) {
			if !e.Expired(now) && !yield("entry "+e.ID+" ("+e.SPIFFEID+")", namesOfEntry(e)) {
				return
			}
		}
		for _, a := range t.State.ACMEAccounts() {
			for _, order := range ordersOfAccount(&a) {
				if !yield("ACME account "+a.Name, order) {
					return
				}
			}
		}
	}
}

func namesOfHost(host string) identity.Issuance {
	if _, err := netip.ParseAddr(host); err == nil {
		return identity.Issuance{IPAddresses: []string{host}}
	}
	return identity.Issuance{DNSNames: []string{host}}
}

// namesOfEntry returns an entry's names. It fills the placeholders whose values the entry's selectors fix.
func namesOfEntry(e *identity.Entry) identity.Issuance {
	fill := func(name string) string {
		template, _ := identity.ParseTemplate(name) // the store accepts no invalid one
		for _, placeholder := range template.Names() {
			for _, selector := range e.Selectors {
				if value, ok := strings.CutPrefix(string(selector), placeholder+":"); ok {
					name = strings.ReplaceAll(name, "{"+placeholder+"}", value)
				}
			}
		}
		return name
	}

	names := identity.Issuance{IPAddresses: e.IPAddresses, CommonName: fill(e.CommonName)}
	for _, name := range e.DNSNames {
		names.DNSNames = append(names.DNSNames, fill(name))
	}
	return names
}

// ordersOfAccount returns one order for each name of an ACME account, with placeholders for its wildcards.
func ordersOfAccount(a *identity.ACMEAccount) (orders []identity.Issuance) {
	wildcards := strings.NewReplacer("**", "{}", "*", "{}")
	for _, name := range a.DNSNames {
		name = wildcards.Replace(name)
		orders = append(orders, identity.Issuance{DNSNames: []string{name}, CommonName: a.CommonName})
	}
	for _, address := range a.IPAddresses {
		orders = append(orders, identity.Issuance{IPAddresses: []string{address}})
	}
	return orders
}
