package issuance

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
)

// Records lists what an SVID can rest on; package store documents the methods.
type Records interface {
	Entry(id string) (*identity.Entry, bool)
	Entries(after string, limit int) (page []*identity.Entry, next string)
	Agents(after string, limit int) (page []*identity.Agent, next string)
}

// PodWatch knows the pods of kube clusters with a kubeconfig. *kube.Verifier implements it. Neither method may block.
type PodWatch interface {
	// KnownPods returns the UIDs of the pods that run or have lately ended, and whether no pod that runs is missing.
	KnownPods(cluster string) (uids []string, complete bool)
	PodRuns(cluster, uid string) bool
}

// Standing tells whether an SVID's entry, node and pod still stand. It costs nothing until it is first asked.
type Standing struct {
	issuer               *Service
	records              Records
	watch                PodWatch
	checkServed          func(agent string) error
	entries, nodes, pods tagIndex
	accounts             tagIndex
}

// Standing returns a new one. checkServed is that of access.Service.
func (s *Service) Standing(r Records, w PodWatch, checkServed func(agent string) error) *Standing {
	st := &Standing{issuer: s, records: r, watch: w, checkServed: checkServed}
	st.entries.fill, st.entries.revision = st.fillEntries, s.cfg.State.Revision
	st.nodes.fill, st.nodes.revision = st.fillNodes, s.cfg.State.Revision
	st.accounts.fill, st.accounts.revision = st.fillAccounts, s.cfg.State.Revision
	st.pods.fill = st.fillPods
	return st
}

// Apply notes new entries, so that the first use of one needs no new table of all.
func (s *Standing) Apply(changes []identity.Change) {
	if s.entries.last.Load() == nil {
		return
	}
	for _, c := range changes {
		if e := c.NewEntry; e != nil {
			s.entries.note(entryTag(e), named{name: e.ID})
		}
	}
}

// Check refuses a verified SVID, with identity.ErrDenied, if something that it was issued on has ended. It uses only
// this member's memory. If the watch has never seen the pod, the error also wraps identity.ErrNotFound: that pod may
// be long gone, or too new.
func (s *Standing) Check(id string, b identity.Basis) error {
	if b == (identity.Basis{}) {
		return nil
	}
	entry, pod := binary.BigEndian.Uint32(b[:])&entryBits, binary.BigEndian.Uint32(b[8:])
	var why string
	switch {
	case b[0] == identity.BasisACME:
		if s.accountStands(id, b) {
			return nil
		}
		why = "its ACME account was deleted, has a new key, or may no longer give this ID"
	case !s.entries.any(entry, func(n named) bool { return s.gives(n, entry, id) }):
		why = "its entry was deleted or changed, or has expired"
	case b[0] == basisSet|basisProvider:
		return s.issuer.CheckProviderOf(b)
	case s.NodeEnded(b):
		if why = "its node is banned"; b[0]&basisAgent != 0 {
			why = "its agent is banned or evicted"
		}
	case b[0]&basisWatched != 0 && !s.podRuns(b[0]&clusterBits, pod):
		if len(s.pods.last.Load().of[pod]) == 0 {
			return fmt.Errorf("%w: the pod of the SVID of %s: %w", identity.ErrDenied, id, identity.ErrNotFound)
		}
		why = "its pod is gone"
	case b[0]&basisWatched == 0 && pod != 0 && !slices.ContainsFunc(s.issuer.cfg.State.KubeClusters(),
		func(k identity.KubeCluster) bool { return tagOf(k.Name) == pod }):
		why = "its kube cluster is removed"
	default:
		return nil
	}
	return fmt.Errorf("%w: the SVID of %s counts no more: %s", identity.ErrDenied, id, why)
}

// NodeEnded reports whether an SVID was issued through an agent that is not served now, or to a pod without an agent
// whose node is banned.
func (s *Standing) NodeEnded(b identity.Basis) bool {
	holder := binary.BigEndian.Uint32(b[4:])
	switch {
	case b[0]&basisAgent != 0:
		return !s.nodes.any(holder, func(n named) bool { return s.checkServed(n.name) == nil })
	case b[0] == basisSet, b[0]&basisWatched != 0:
		return slices.ContainsFunc(s.nodes.current().of[holder],
			func(n named) bool { return s.issuer.cfg.State.NodeBanned(n.cluster, n.name) })
	}
	return false // it was minted, or rests on a provider, a role binding or an ACME account
}

// AgentUnknown reports whether an SVID's agent is not on record: it was evicted, or this member has not heard of it.
func (s *Standing) AgentUnknown(b identity.Basis) bool {
	return b[0]&basisAgent != 0 && len(s.nodes.current().of[binary.BigEndian.Uint32(b[4:])]) == 0
}

// gives also compares the ID where it can, because among many entries some share a tag.
func (s *Standing) gives(n named, tag uint32, id string) bool {
	e := s.issuer.defaultEntry(n.cluster)
	if n.cluster == "" {
		e, _ = s.records.Entry(n.name)
	}
	return e != nil && entryTag(e) == tag && !e.Expired(s.issuer.cfg.Now()) &&
		(e.SPIFFEID == id || strings.Contains(e.SPIFFEID, "{"))
}

// podRuns trusts a pod that it has never heard of while its cluster's watch is down, as issuing does.
func (s *Standing) podRuns(cluster byte, tag uint32) bool {
	t := s.pods.last.Load()
	if t == nil || len(t.of[tag]) == 0 {
		t = s.pods.current()
	}
	return len(t.of[tag]) == 0 && t.incomplete[cluster] ||
		slices.ContainsFunc(t.of[tag], func(n named) bool { return s.watch.PodRuns(n.cluster, n.name) })
}

const listPage = 1000

func (s *Standing) fillEntries(t *tagTable) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.records.Entries(after, listPage)
		for _, e := range page {
			t.add(entryTag(e), named{name: e.ID})
		}
	}
	for _, k := range s.issuer.cfg.State.KubeClusters() {
		if e := s.issuer.defaultEntry(k.Name); e != nil {
			t.add(entryTag(e), named{cluster: k.Name})
		}
	}
}

func (s *Standing) fillNodes(t *tagTable) {
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Agent
		page, after = s.records.Agents(after, listPage)
		for _, a := range page {
			if t.add(tagOf(a.ID), named{name: a.ID}); a.Banned && a.KubeNode != "" {
				t.add(tagOf(a.KubeCluster, a.KubeNode), named{a.KubeCluster, a.KubeNode})
			}
		}
	}
}

func (s *Standing) fillPods(t *tagTable) {
	for _, k := range s.issuer.cfg.State.KubeClusters() {
		if k.Kubeconfig == "" {
			continue
		}
		uids, complete := s.watch.KnownPods(k.Name)
		for _, uid := range uids {
			t.add(tagOf(uid), named{k.Name, uid})
		}
		if !complete {
			t.incomplete[tagOf(k.Name)&clusterBits] = true
		}
	}
}

type named struct{ cluster, name string }

// tagTable says what had which tag at one time. It does not change once it is filled.
type tagTable struct {
	of         map[uint32][]named
	incomplete [clusterBits + 1]bool // of pods: by the bits of their kube cluster
	revision   uint64
	began      time.Time
	took       time.Duration
}

func (t *tagTable) add(tag uint32, n named) { t.of[tag] = append(t.of[tag], n) }

// tagIndex finds what a tag stands for. An old table only names candidates, which the caller judges as they are now.
type tagIndex struct {
	fill     func(*tagTable)
	revision func() uint64 // nil: a table may be out of date at any time
	filling  sync.Mutex
	last     atomic.Pointer[tagTable]

	mu    sync.Mutex
	noted map[uint32]named // candidates that the last table may lack
}

// maxNoted is how many candidates are noted before they are dropped. The next that is missed then makes a new table.
const maxNoted = 4096

func (x *tagIndex) note(tag uint32, n named) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.noted == nil || len(x.noted) >= maxNoted {
		x.noted = map[uint32]named{}
	}
	x.noted[tag] = n
}

// any reports whether something with the tag is good. It says no only by a current table.
func (x *tagIndex) any(tag uint32, good func(named) bool) bool {
	if t := x.last.Load(); t != nil && slices.ContainsFunc(t.of[tag], good) {
		return true
	}
	x.mu.Lock()
	n, noted := x.noted[tag]
	x.mu.Unlock()
	return noted && good(n) || slices.ContainsFunc(x.current().of[tag], good)
}

// current returns a table that is as new as this call. Callers that wait share the next one.
func (x *tagIndex) current() *tagTable {
	asked := time.Now()
	x.filling.Lock()
	defer x.filling.Unlock()
	if t := x.last.Load(); t != nil {
		if t.began.After(asked) || x.revision != nil && x.revision() == t.revision {
			return t
		}
		// Whoever keeps showing an SVID that has ended gets a tenth of a core.
		time.Sleep(time.Until(t.began.Add(min(10*t.took, time.Second))))
	}
	t := &tagTable{of: map[uint32][]named{}, began: time.Now()}
	if x.revision != nil {
		t.revision = x.revision()
	}
	x.fill(t)
	t.took = time.Since(t.began)
	x.last.Store(t)
	return t
}
