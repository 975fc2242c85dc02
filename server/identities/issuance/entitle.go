package issuance

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/defaultid"
)

// grant is one identity that a workload is entitled to.
type grant struct {
	entry      *identity.Entry
	ID         spiffeid.ID
	dns        []string
	commonName string
}

// issuance returns the grant's names as a request to the CA.
func (g grant) issuance() identity.Issuance {
	return identity.Issuance{ID: g.ID, DNSNames: g.dns, CommonName: g.commonName, IPAddresses: g.entry.IPAddresses}
}

// Entitled returns the identities of a workload with these selectors (sorted), its default identity first, or an error
// that says why it has none. It skips an entry that cannot be expanded, as long as another can. Matching uses it too,
// so that notifications agree with issuance.
func (s *Service) Entitled(sel []identity.Selector, now time.Time) (grants []grant, unusable, err error) {
	if grants, unusable, err = s.entitledIfUnblocked(sel, now); err != nil {
		return nil, nil, err
	}
	grants, blocked := s.unblocked(grants, now)
	if len(grants) == 0 {
		return nil, nil, blocked
	}
	return grants, unusable, nil
}

func (s *Service) entitledIfUnblocked(sel []identity.Selector, now time.Time) (grants []grant, unusable, err error) {
	// A transaction may change entries and kube clusters together, so the reads must not mix two revisions. A busy
	// member's revision moves all the time, so two reads in a row that find the same also count.
	for n := range maxReads {
		revision, before, beforeErr := s.cfg.State.Revision(), grants, err
		grants, unusable, err = s.readGrants(sel, now)
		if s.cfg.State.Revision() == revision ||
			n > 0 && slices.EqualFunc(grants, before, sameSource) && fmt.Sprint(err) == fmt.Sprint(beforeErr) {
			return grants, unusable, err
		}
	}
	return nil, nil, errUnsettled
}

// maxReads bounds Entitled, which also runs under the lock of package push.
const maxReads = 16

var errUnsettled = fmt.Errorf("%w: the workload's entries kept changing during the request. Try again",
	identity.ErrUnavailable)

func sameSource(a, b grant) bool {
	return a.entry.ID == b.entry.ID && a.entry.Revision == b.entry.Revision
}

func (s *Service) readGrants(sel []identity.Selector, now time.Time) (grants []grant, unusable, err error) {
	cluster, known := s.clusterOf(sel)
	if !known {
		return nil, nil, fmt.Errorf("%w: Kubernetes cluster %q is not registered", identity.ErrDenied, cluster)
	}
	if err := s.checkProvided(sel); err != nil {
		return nil, nil, err
	}
	entries := slices.DeleteFunc(s.cfg.State.Match(sel), func(e *identity.Entry) bool {
		return e.Expired(now) || cluster != "" && e.ProcessesOnly()
	})
	if len(entries) == 0 && cluster != "" && s.lacksDefault(sel) {
		return nil, nil, identity.NoEntryError(sel)
	}
	entries, unusable = s.withinLimit(cluster, entries)
	if len(entries) == 0 {
		return nil, nil, identity.NoEntryError(sel)
	}
	for _, e := range entries {
		g, err := s.expandEntry(e, sel)
		if err != nil {
			unusable = errors.Join(unusable, fmt.Errorf("entry %s: %w", e.ID, err))
			continue
		}
		grants = append(grants, g)
	}
	if len(grants) == 0 {
		return nil, nil, unusable
	}
	return grants, unusable, nil
}

// withinLimit returns the oldest entries that fit into rpc.MaxIdentities together with the default, so that one entry
// too many takes no identity away. surplus names the first that does not fit.
func (s *Service) withinLimit(cluster string, entries []*identity.Entry) (kept []*identity.Entry, surplus error) {
	n := min(len(entries), rpc.MaxIdentities)
	if kept = s.withDefault(cluster, slices.Clip(entries[:n])); len(kept) > rpc.MaxIdentities {
		n--
		kept = s.withDefault(cluster, slices.Clip(entries[:n]))
	}
	if n < len(entries) {
		surplus = &surplusError{matching: len(entries), entry: entries[n].ID}
	}
	return kept, surplus
}

// surplusError says that more entries match a workload than it can have identities.
type surplusError struct {
	matching int
	entry    string
}

func (e *surplusError) Error() string {
	return fmt.Sprintf("%v: %d entries match the workload, but the limit is %d identities. Entry %s and newer "+
		"entries are ignored", identity.ErrPrecondition, e.matching, rpc.MaxIdentities, e.entry)
}

func (e *surplusError) Unwrap() error { return identity.ErrPrecondition }

// FirstSurplus returns the oldest entry that is left out, for package search.
func (e *surplusError) FirstSurplus() string { return e.entry }

// Identities returns the IDs that the workload would get X.509-SVIDs for, for package secrets. They are followed by
// those that a block withholds, whose denials still count. until is when the first of their entries expires, or zero.
func (s *Service) Identities(sel []identity.Selector, now time.Time) (ids []string, until time.Time, err error) {
	all, _, err := s.entitledIfUnblocked(sel, now)
	if err != nil {
		return nil, until, err
	}
	if all, err = s.certifiable(all); len(all) == 0 {
		return nil, until, err
	}
	grants, blocked := s.unblocked(all, now)
	if len(grants) == 0 {
		return nil, until, blocked
	}
	for _, g := range all {
		if blocked != nil && !slices.ContainsFunc(grants, func(kept grant) bool { return kept.entry == g.entry }) {
			grants = append(grants, g)
		}
	}
	ids, until = idsOf(grants)
	return ids, until, nil
}

// idsOf also returns when the first of the entries expires, or zero.
func idsOf(grants []grant) (ids []string, until time.Time) {
	for _, g := range grants {
		ids = append(ids, g.ID.String())
		if at := g.entry.ExpiresAt; !at.IsZero() && (until.IsZero() || at.Before(until)) {
			until = at
		}
	}
	return ids, until
}

// clampTTL returns the lifetime to request. An SVID expires with its entry and at until, unless that is zero, but
// lasts at least identity.MinTTL.
func clampTTL(ttl, standard time.Duration, e *identity.Entry, until, now time.Time) time.Duration {
	if until.IsZero() || !e.ExpiresAt.IsZero() && e.ExpiresAt.Before(until) {
		until = e.ExpiresAt
	}
	if until.IsZero() {
		return ttl
	}
	ttl = cmp.Or(ttl, standard)
	return max(min(ttl, until.Sub(now)), identity.MinTTL)
}

// clusterOf returns a pod's kube cluster and whether it is registered. The name is empty for other workloads.
func (s *Service) clusterOf(sel []identity.Selector) (name string, known bool) {
	for _, x := range sel {
		if x.Name() == "k8s:cluster" {
			_, known = s.cfg.State.KubeCluster(x.Value())
			return x.Value(), known
		}
	}
	return "", true
}

// checkID refuses an ID that is reserved for other entries.
func (s *Service) checkID(e *identity.Entry, id spiffeid.ID, sel []identity.Selector) error {
	// The holder of a downstream ID can have a CA signed, so no template or ordinary entry may give that ID.
	if !e.Downstream {
		if d, ok := s.cfg.State.Downstream(id.String()); ok {
			return fmt.Errorf("%w: an ordinary entry cannot issue %s, which is the ID of a downstream cluster (entry "+
				"%s)",
				identity.ErrDenied, id, d.ID)
		}
	}
	return s.cfg.Access.CheckGrant(e, id, sel)
}

func (s *Service) expandEntry(e *identity.Entry, sel []identity.Selector) (grant, error) {
	g := grant{entry: e}
	t, err := s.templateOf(e)
	if err != nil {
		return g, err
	}
	if g.ID, err = t.ExpandID(s.cfg.TrustDomain, sel); err != nil {
		return g, err
	}
	if err := s.checkID(e, g.ID, sel); err != nil {
		return g, err
	}
	for _, n := range e.DNSNames {
		t, err := identity.ParseTemplate(n)
		if err != nil {
			return g, err
		}
		name, err := t.Expand(sel)
		if err != nil {
			return g, err
		}
		if err := identity.ParseDNSName(name); err != nil {
			return g, err
		}
		g.dns = append(g.dns, name)
	}
	if e.CommonName != "" {
		g.commonName, err = identity.ExpandCommonName(e.CommonName, sel)
	}
	return g, err
}

// withDefault adds the default entry to a workload's entries where it applies.
func (s *Service) withDefault(cluster string, entries []*identity.Entry) []*identity.Entry {
	return defaultid.Add(entries, func() *identity.Entry { return s.defaultEntry(cluster) })
}

func (s *Service) defaultEntry(cluster string) *identity.Entry {
	if cluster == "" {
		return nil
	}
	k, ok := s.cfg.State.KubeCluster(cluster)
	if !ok || k.DefaultID == "" {
		return nil
	}
	if d := s.lastDefault.Load(); d != nil && d.cluster == cluster && d.path == k.DefaultID &&
		d.entry.Revision == k.Revision {
		return &d.entry
	}
	d := &parsedDefault{cluster: cluster, path: k.DefaultID, entry: identity.Entry{
		ID: identity.DefaultEntryID(cluster), Revision: k.Revision,
		SPIFFEID: s.cfg.TrustDomain.IDString() + k.DefaultID,
	}}
	d.template, d.err = identity.ParseTemplate(d.entry.SPIFFEID)
	s.lastDefault.Store(d)
	return &d.entry
}

// parsedDefault is a kube cluster's default entry with its template, which most requests need. It is immutable.
type parsedDefault struct {
	cluster, path string
	entry         identity.Entry
	template      identity.Template
	err           error // of parsing
}

func (s *Service) templateOf(e *identity.Entry) (identity.Template, error) {
	if d := s.lastDefault.Load(); d != nil && e == &d.entry {
		return d.template, d.err
	}
	return identity.ParseTemplate(e.SPIFFEID)
}

// certifiable returns the grants whose IDs and names the CA and its upstream chain permit. outside explains the others
// and wraps identity.ErrDenied.
func (s *Service) certifiable(grants []grant) (can []grant, outside error) {
	if !slices.ContainsFunc(grants, func(g grant) bool { return s.cfg.CA.CheckNames(g.issuance()) != nil }) {
		return grants, nil // the usual case copies nothing
	}
	for _, g := range grants {
		if err := s.cfg.CA.CheckNames(g.issuance()); err != nil {
			outside = errors.Join(outside,
				fmt.Errorf("%w: cannot issue %s for entry %s: %v", identity.ErrDenied, g.ID, g.entry.ID, err))
			continue
		}
		can = append(can, g)
	}
	return can, outside
}
