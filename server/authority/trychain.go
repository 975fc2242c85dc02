package authority

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/rootcert"
	"countersign.io/countersign/server/internal/distinct"
)

// This file finds out what does not work under an authority's chain.

const (
	// trialTime bounds one call's work on names, because the leader's loop must stay free for an emergency. The next
	// call continues where this one stopped.
	trialTime = 2 * time.Second
	// maxBreakages is how many failures are reported by name.
	maxBreakages = 5
)

var errTrialUnfinished = errors.New("not all entries have been tried yet")

// breakage is one thing that fails under a chain.
type breakage struct {
	who, what, remedy string
	partly            bool // only some values of a placeholder fail
}

func (b breakage) String() string { return b.who + " " + b.what }

// tryChain returns what works under old and fails under next. Once next signs, it returns everything that fails. The
// error says what the list lacks.
func (s *Service) tryChain(ctx context.Context, old, next *identity.Authority) ([]breakage, error) {
	names, err := s.tryNames(ctx, old, next)
	all := append(s.tryPartners(old, next), names...)
	if more := len(all) - maxBreakages; more > 0 {
		return all[:maxBreakages], cmp.Or(err, fmt.Errorf("the list of failures leaves out %d more", more))
	}
	return all, err
}

// tryPartners applies the rule by which a partner accepts our bundle. A partner that rejects the bundle keeps its
// earlier copy, so calls work until a root signs that the copy lacks.
func (s *Service) tryPartners(old, next *identity.Authority) (broken []breakage) {
	prepared := next.State == identity.AuthorityPrepared
	if prepared && rootcert.In(next.Anchor(), old.Anchor()) {
		return nil
	}

	td := s.cfg.TrustDomain.Name()
	for _, f := range s.cfg.State.Federations() {
		theirs := new(identity.Bundle)
		if f.Bundle != nil {
			theirs.X509 = f.Bundle.X509
		}
		rejects := func(roots ...[]byte) bool {
			return distinct.Check(td, &identity.FederatedBundle{X509: roots}, f.TrustDomain, theirs) != nil
		}
		failsToday := prepared && rejects(old.Anchor())
		if !failsToday && rejects(s.cfg.State.Bundle().X509...) {
			broken = append(broken, breakage{
				who:    "federated trust domain " + f.TrustDomain,
				what:   "rejects our bundle and the SVIDs under any new root, because one of our roots is also theirs",
				remedy: "give each trust domain its own root, even with ca.name_constraint",
			})
		}
	}
	return broken
}

// nameTrial remembers the verdicts on one pair of authorities, because each name costs a signature and a verification.
type nameTrial struct {
	mu       sync.Mutex
	pair     [2]string
	try      func(identity.Issuance) (lost, refused error)
	verdicts map[string]breakage // by the names; empty: they work
	broken   []breakage
	revision uint64 // of the state, when broken was complete
}

// tryNames tries the names of all entries and ACME accounts.
func (s *Service) tryNames(ctx context.Context, old, next *identity.Authority) ([]breakage, error) {
	t, signs := &s.preparedTrial, next.State == identity.AuthorityActive
	if signs {
		t = &s.activeTrial
	}
	ctx, cancel := context.WithTimeout(ctx, trialTime)
	defer cancel()
	t.mu.Lock()
	defer t.mu.Unlock()

	if pair := [2]string{old.ID, next.ID}; t.pair != pair {
		try, err := ca.Rehearse(old, next)
		if err != nil {
			return nil, fmt.Errorf("the name constraints cannot be read: %w", err)
		}
		t.pair, t.try, t.verdicts, t.broken, t.revision = pair, try, map[string]breakage{}, nil, 0
	}
	revision := s.cfg.State.Revision()
	if t.try == nil || t.revision == revision {
		return t.broken, nil
	}

	var broken []breakage
	current := map[string]breakage{}
	for who, names := range s.certifiedNames() {
		key := fmt.Sprint(names.DNSNames, names.IPAddresses, names.CommonName)
		b, known := t.verdicts[key]
		if !known {
			if ctx.Err() != nil {
				return broken, errTrialUnfinished
			}
			b = t.judge(names, signs)
		}
		t.verdicts[key], current[key] = b, b
		if b.what != "" {
			b.who = who
			broken = append(broken, b)
		}
	}

	slices.SortStableFunc(broken, func(a, b breakage) int { return cmp.Compare(a.who, b.who) })
	t.verdicts, t.broken, t.revision = current, broken, revision
	return broken, nil
}

// judge words the verdict on one certificate's names.
func (t *nameTrial) judge(names identity.Issuance, signs bool) breakage {
	lost, refused := t.try(names)
	if lost == nil && (refused == nil || !signs) {
		return breakage{}
	}

	b := breakage{what: "gets no certificate", remedy: "change the names, or the upstream CA's name constraints"}
	if refused == nil {
		b.what, b.partly = "gets no certificate for some of its possible names", true
	}
	b.what += ", because " + strings.TrimPrefix(cmp.Or(refused, lost).Error(), identity.ErrInvalid.Error()+": ")
	return b
}

// certifiedNames yields the names that must fit into one certificate, with the record that asks for them.
func (s *Service) certifiedNames() iter.Seq2[string, identity.Issuance] {
	return func(yield func(string, identity.Issuance) bool) {
		now := s.cfg.Now()
		for e := range s.cfg.State.EntriesFor(func(string) bool { return true }) {
			if !e.Expired(now) && !yield("entry "+e.ID+" ("+e.SPIFFEID+")", namesOfEntry(e)) {
				return
			}
		}
		for _, a := range s.cfg.State.ACMEAccounts() {
			for _, order := range ordersOfAccount(&a) {
				if !yield("ACME account "+a.Name, order) {
					return
				}
			}
		}
	}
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
