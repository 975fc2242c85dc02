package effects

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/store/idindex"
)

// Obstacle is something that stops a call, whatever the intentions say.
type Obstacle struct {
	Name    warning.Name
	Subject string // the ID or pattern whose records the text tells of, if any
	Brief   string // completes "allowed, but ..."
	Text    string
}

// Obstacles is the one list of them, for the explanation of a call and for the warnings about an intention.
type Obstacles struct {
	TrustDomain spiffeid.TrustDomain
	Now         time.Time
	Federated   func(trustDomain string) *identity.Bundle
	// Entries must yield at least the entries that may give an ID of the pattern and federate with the trust domain.
	Entries     func(ids identity.Pattern, trustDomain string) iter.Seq[*identity.Entry]
	Revocations *revocation.Set
}

// Between returns what stops every call between two SPIFFE IDs or patterns.
func (o Obstacles) Between(from, to string) (all []Obstacle) {
	add := func(name warning.Name, subject, brief, format string, args ...any) {
		all = append(all, Obstacle{name, subject, brief, fmt.Sprintf(format, args...)})
	}
	switch td := domainOf(from); {
	case td == o.TrustDomain.Name():
	case o.Federated(td) == nil:
		add(warning.NoFederation, "", "there is no federation with "+td,
			"there is no federation with %s, so proxies reject its certificates regardless of intentions", td)
	case mesh.IsOutside(to):
	case !o.federates(identity.Pattern(to), td):
		add(warning.NoFederation, to, "the destination does not federate with "+td,
			"no entry for %s federates with %s, so its proxy rejects the caller's certificate regardless of "+
				"intentions. To fix this, %s", to, td, imports.HowToFederate)
	}
	for _, end := range [][2]string{{"caller", from}, {"destination", to}} {
		id, err := spiffeid.FromString(end[1])
		if err != nil {
			continue
		}
		if r := o.Revocations.Blocks(id, o.Now); r != nil {
			add(warning.BlockedID, end[1], "a revocation blocks the "+end[0], "%s is revoked and gets no SVID until "+
				"%s, so the call fails regardless of intentions. For details, run: `countersign revocation list`",
				id, date(r.BlockUntil))
		}
	}
	return all
}

// federates reports whether an entry that may give an ID of the pattern federates with the trust domain.
func (o Obstacles) federates(ids identity.Pattern, trustDomain string) bool {
	for e := range o.Entries(ids, trustDomain) {
		if slices.Contains(e.FederatesWith, trustDomain) && !e.Expired(o.Now) &&
			identity.MayGive(e.SPIFFEID, e.Selectors, ids) {
			return true
		}
	}
	return false
}

// federatingWith is Obstacles.Entries. It reads the entries once, however many intentions are examined. The view's own
// index would return all entries of a wide pattern for each intention, although few of them federate.
func (p *plan) federatingWith(ids identity.Pattern, trustDomain string) iter.Seq[*identity.Entry] {
	if p.federating == nil {
		p.federating = map[string]*idindex.Index[*identity.Entry]{}
		added := 0 // a new entry may have no ID yet
		for e := range p.view.EntriesFor(func(string) bool { return true }) {
			for _, partner := range e.FederatesWith {
				if p.federating[partner] == nil {
					p.federating[partner] = new(idindex.Index[*identity.Entry])
				}
				added++
				p.federating[partner].Add(idindex.OfTemplate(e.SPIFFEID, e.Selectors), strconv.Itoa(added), e)
			}
		}
	}
	return cmp.Or(p.federating[trustDomain], new(idindex.Index[*identity.Entry])).Overlapping(idindex.OfPattern(ids))
}

func domainOf(name string) string {
	td, _, _ := strings.Cut(strings.TrimPrefix(name, "spiffe://"), "/")
	return td
}

// examineObstacles warns of what keeps an allow from having an effect. It says nothing about a workload that has no
// identity yet, because an intention may be written before its entries.
func (p *plan) examineObstacles(r *identity.Intention) {
	obstacles := Obstacles{
		TrustDomain: p.cfg.TrustDomain, Now: p.now, Federated: p.view.Federated, Entries: p.federatingWith,
		Revocations: p.cfg.State.Revocations(),
	}
	for _, o := range obstacles.Between(string(r.From), string(r.To)) {
		if o.Subject == "" || (p.maySee(o.Subject) && p.given(identity.Pattern(o.Subject))) {
			// A block ends by itself, so it is no reason to refuse the intention.
			passing := o.Name == warning.BlockedID
			p.add(Warning{Kind: Caution, Name: o.Name, Text: sentence("%s", o.Text), Inherited: passing})
		}
	}
}
