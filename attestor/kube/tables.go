package kube

import (
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// podTable keeps each pod's UID, and the facts that entries name.
type podTable struct {
	a      *apiServer
	want   *interest
	events Events
	next   map[string]*facts
	end    map[string]time.Time
	size   int
}

func (t *podTable) begin() {
	t.next, t.end, t.size = make(map[string]*facts), make(map[string]time.Time), 0
}

func (t *podTable) listed(m *metav1.PartialObjectMetadata) {
	id := string(m.UID)
	if !isUID(id) {
		return
	}
	f := podFacts(m, t.want)
	if t.size += f.bytes(); t.size > maxFactBytes {
		t.size -= f.bytes()
		f = nil
	}
	t.next[id] = f
	if at, ok := endOf(m); ok {
		t.end[id] = at
	}
}

func (t *podTable) len() int { return len(t.next) }

func (t *podTable) commit() {
	gone, changed := t.a.pods.replace(t.next, t.end, t.size, t.a.cfg.Now())
	t.next, t.end = nil, nil
	for _, id := range gone {
		t.events.Gone(t.a.cluster, id)
	}
	for _, id := range changed {
		t.events.Changed(t.a.cluster, "", id)
	}
}

func (t *podTable) put(m *metav1.PartialObjectMetadata) {
	if id := string(m.UID); isUID(id) && t.a.pods.add(m, podFacts(m, t.want)) {
		t.events.Changed(t.a.cluster, m.Namespace, id)
	}
}

func (t *podTable) drop(m *metav1.PartialObjectMetadata) {
	if id := string(m.UID); isUID(id) {
		t.a.pods.remove(id)
		t.events.Gone(t.a.cluster, id)
	}
}

func (t *podTable) setState(watching bool, fault error) bool {
	wasWatching, _, _ := t.a.pods.status()
	isNew := t.a.pods.setState(watching, fault, t.a.cfg.Now())
	if watching && !wasWatching && t.events.Watching != nil {
		t.events.Watching(t.a.cluster)
	}
	return isNew
}

// objectTable is what namespaceTable and replicaSetTable have in common.
type objectTable struct {
	seen  map[string]struct{}
	fault string
}

func (t *objectTable) begin() { t.seen = make(map[string]struct{}) }

func (t *objectTable) len() int { return len(t.seen) }

// isNewFault records the fault and reports whether it differs from the last one.
func (t *objectTable) isNewFault(fault error) bool {
	text := ""
	if fault != nil {
		text = fault.Error()
	}
	is := text != "" && text != t.fault
	t.fault = text
	return is
}

// namespaceTable keeps the namespace labels that entries name, by namespace.
type namespaceTable struct {
	objectTable
	a       *apiServer
	want    *interest
	events  Events
	pending []string // changes seen in lists, held until a list completes
}

func (t *namespaceTable) listed(m *metav1.PartialObjectMetadata) {
	t.seen[m.Name] = struct{}{}
	if t.storeFacts(m) {
		t.pending = append(t.pending, m.Name)
	}
}

// commit reports the changes. That cannot happen earlier, because the facts do not count until the first list is
// complete.
func (t *namespaceTable) commit() {
	t.a.namespaces.keepOnly(t.seen, t.a.cfg.Now())
	for _, name := range t.pending {
		t.events.Changed(t.a.cluster, name, "")
	}
	t.pending = nil
}

// storeFacts reports whether the namespace's facts changed.
func (t *namespaceTable) storeFacts(m *metav1.PartialObjectMetadata) bool {
	f := namespaceFacts(m, t.want)
	old, _ := t.a.namespaces.put(m.Name, f)
	return !f.equal(old)
}

func (t *namespaceTable) put(m *metav1.PartialObjectMetadata) {
	if t.storeFacts(m) {
		t.events.Changed(t.a.cluster, m.Name, "")
	}
}

func (t *namespaceTable) drop(m *metav1.PartialObjectMetadata) { t.a.namespaces.remove(m.Name) }

func (t *namespaceTable) setState(watching bool, fault error) bool {
	t.a.namespaces.setState(watching, t.a.cfg.Now())
	return t.isNewFault(fault)
}

// replicaSetTable keeps each ReplicaSet's controller, by UID. A new ReplicaSet has no pods yet, so the table reports
// pods as changed only if one was looked up before its ReplicaSet was known, or if the ReplicaSet was orphaned or
// adopted.
type replicaSetTable struct {
	objectTable
	a       *apiServer
	want    *interest
	events  Events
	pending map[string]struct{} // changes seen in lists, held until a list completes
}

func (t *replicaSetTable) listed(m *metav1.PartialObjectMetadata) {
	t.seen[string(m.UID)] = struct{}{}
	if t.storeFacts(m) {
		t.pending[string(m.UID)] = struct{}{}
	}
}

func (t *replicaSetTable) commit() {
	t.a.replicaSets.keepOnly(t.seen, t.a.cfg.Now())
	t.reportPodsOf(t.pending)
	clear(t.pending)
}

// storeFacts reports whether pods may be affected.
func (t *replicaSetTable) storeFacts(m *metav1.PartialObjectMetadata) bool {
	id := string(m.UID)
	if !isUID(id) {
		return false
	}
	f := replicaSetFacts(m, t.want)
	old, awaited := t.a.replicaSets.put(id, f)
	return awaited || old != nil && old.owner != f.owner
}

func (t *replicaSetTable) reportPodsOf(sets map[string]struct{}) {
	if len(sets) == 0 {
		return
	}
	for _, pod := range t.a.pods.ownedBy(sets) {
		t.events.Changed(t.a.cluster, "", pod)
	}
}

func (t *replicaSetTable) put(m *metav1.PartialObjectMetadata) {
	if t.storeFacts(m) {
		t.reportPodsOf(map[string]struct{}{string(m.UID): {}})
	}
}

func (t *replicaSetTable) drop(m *metav1.PartialObjectMetadata) {
	t.a.replicaSets.remove(string(m.UID))
}

func (t *replicaSetTable) setState(watching bool, fault error) bool {
	t.a.replicaSets.setState(watching, t.a.cfg.Now())
	return t.isNewFault(fault)
}
