package vaultimport

import (
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/idindex"
)

// anyName stands for all values of an account's field.
const anyName = "*"

// account is a service account, or a set of them if a field is anyName.
type account struct{ cluster, namespace, name string }

func (a account) String() string { return a.namespace + "/" + a.name }

// isSingle reports whether a role's namespace and name stand for exactly one account.
func (a account) isSingle() bool {
	return kubeName.MatchString(a.namespace) && kubeName.MatchString(a.name)
}

// enclosing returns the smallest set with all the accounts that a role's wildcards, such as team-*, can match.
func (a account) enclosing() account {
	for _, field := range []*string{&a.namespace, &a.name} {
		if strings.Contains(*field, anyName) {
			*field = anyName
		}
	}
	return a
}

// fields returns the account's fields by the names of their selectors.
func (a *account) fields() map[string]*string {
	return map[string]*string{"k8s:cluster": &a.cluster, "k8s:ns": &a.namespace, "k8s:sa": &a.name}
}

// intersect returns the accounts that are in both sets, and whether there are any.
func (a account) intersect(b account) (account, bool) {
	overlap := true
	both := func(x, y string) string {
		if x == anyName {
			return y
		}
		overlap = overlap && (y == anyName || x == y)
		return x
	}
	common := account{both(a.cluster, b.cluster), both(a.namespace, b.namespace), both(a.name, b.name)}
	return common, overlap
}

func (a account) contains(b account) bool {
	common, ok := a.intersect(b)
	return ok && common == b
}

// source is a record that gives out SPIFFE IDs: a Kubernetes cluster's default ID, an entry or an ACME account.
type source struct {
	description string
	template    string
	selectors   []identity.Selector
	pods        bool    // only pods can match it
	accounts    account // the pods that can match it
	additional  bool    // those pods keep their default ID
}

// identities knows who can get which SPIFFE ID.
type identities struct {
	domain   spiffeid.TrustDomain
	clusters map[string]*identity.KubeCluster
	sources  []source

	ofPods byAccount[source]  // the other sources have no account, and would overlap with every one
	byID   idindex.Index[int] // positions in sources
}

func newIdentities(domain spiffeid.TrustDomain, records []any) *identities {
	x := &identities{domain: domain, clusters: map[string]*identity.KubeCluster{}}
	for _, record := range records {
		switch r := record.(type) {
		case *identity.KubeCluster:
			x.clusters[r.Name] = r
			if r.DefaultID != "" {
				x.add(source{
					description: "the default ID of the Kubernetes cluster " + r.Name,
					template:    domain.IDString() + r.DefaultID,
					selectors:   []identity.Selector{identity.Selector("k8s:cluster:" + r.Name)},
				})
			}
		case *identity.Entry:
			x.add(source{
				description: fmt.Sprint("the entry with the selectors ", r.Selectors),
				template:    r.SPIFFEID, selectors: r.Selectors, additional: r.KeepDefault != "",
			})
		case *identity.ACMEAccount:
			x.add(source{description: "the ACME account " + r.Name, template: r.SPIFFEID})
		}
	}
	return x
}

func (x *identities) add(s source) {
	s.accounts = account{anyName, anyName, anyName}
	s.pods = strings.Contains(s.template, "{k8s:")
	for _, selector := range s.selectors {
		s.pods = s.pods || strings.HasPrefix(selector.Name(), "k8s:")
		if field := s.accounts.fields()[selector.Name()]; field != nil {
			*field = selector.Value()
		}
	}

	x.byID.Add(idindex.OfTemplate(s.template, s.selectors), strconv.Itoa(len(x.sources)), len(x.sources))
	x.sources = append(x.sources, s)
	if s.pods {
		x.ofPods.add(s.accounts, s)
	}
}

// serving yields the sources from which pods of these accounts get an ID, each with the accounts that it serves.
func (x *identities) serving(a account) iter.Seq2[source, account] {
	return func(yield func(source, account) bool) {
		for _, s := range x.ofPods.overlapping(a) {
			common, _ := a.intersect(s.accounts)
			if s.additional && x.clusters[a.cluster].DefaultID != "" {
				continue
			}
			if !yield(s, common) {
				return
			}
		}
	}
}

// all returns the IDs that pods of these accounts get, whoever else gets them too. It returns none if one is unknown.
func (x *identities) all(a account) (ids []identity.Pattern) {
	if x.clusters[a.cluster] == nil {
		return nil
	}
	for s, common := range x.serving(a) {
		id, err := s.idOf(common)
		if err != nil {
			return nil
		}
		ids = append(ids, id)
	}
	return ids
}

// of returns the IDs that pods of these accounts get and nobody else can get. It explains the IDs that it omits.
func (x *identities) of(a account) (ids []identity.Pattern, problems []string) {
	for s, common := range x.serving(a) {
		id, err := s.idOf(common)
		if err != nil || string(id) == x.domain.IDString()+"/*" {
			problems = append(problems, fmt.Sprintf("no ID or prefix of %s stands for only these pods", s.template))
		} else if other := x.otherHolder(id, a); other != nil {
			problems = append(problems, fmt.Sprintf("other workloads can also get %s, from %s", id, other.description))
		} else if !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}

	if len(ids)+len(problems) == 0 {
		problems = append(problems, "the Kubernetes cluster "+a.cluster+" has no default ID, and no entry matches")
	}
	return ids, problems
}

// idOf returns the narrowest pattern for the IDs that the source gives to the accounts.
func (s *source) idOf(a account) (identity.Pattern, error) {
	id := s.template
	for name, value := range a.fields() {
		if *value != anyName {
			id = strings.ReplaceAll(id, "{"+name+"}", *value)
		}
	}
	if known, _, open := strings.Cut(id, "{"); open {
		id = known[:strings.LastIndex(known, "/")+1] + "*"
	}
	return identity.ParsePattern(id)
}

// otherHolder returns a source that can give the ID to a workload outside the accounts, or nil.
func (x *identities) otherHolder(id identity.Pattern, a account) *source {
	if len(x.clusters) == 1 {
		a.cluster = anyName
	}

	for _, i := range x.related(id) {
		s := &x.sources[i]
		if identity.MayGive(s.template, s.selectors, id) && !(s.pods && a.contains(s.holders(id))) {
			return s
		}
	}
	return nil
}

// related returns the positions of the sources whose IDs may overlap the pattern.
func (x *identities) related(id identity.Pattern) []int {
	return slices.Sorted(x.byID.Overlapping(idindex.OfPattern(id)))
}

// holders returns the accounts to which the source can give the ID. A segment with two placeholders proves nothing,
// because a-b/c and a/b-c both fill {k8s:ns}-{k8s:sa} with the same text.
func (s *source) holders(id identity.Pattern) account {
	holders := s.accounts
	template := strings.Split(s.template, "/")
	segments := strings.Split(strings.TrimSuffix(string(id), "/*"), "/")
	for i := range min(len(segments), len(template)) {
		before, rest, _ := strings.Cut(template[i], "{")
		name, after, _ := strings.Cut(rest, "}")
		if field := holders.fields()[name]; field != nil && !strings.Contains(after, "{") {
			*field = strings.TrimSuffix(strings.TrimPrefix(segments[i], before), after)
		}
	}
	return holders
}
