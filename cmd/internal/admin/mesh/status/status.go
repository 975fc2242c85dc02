// Package status makes the page of countersign mesh status. It joins what the members know of the namespaces with
// the recorded traffic, and says what stands in the way of strict mode and of restricted egress. It is pure.
//
// steps.go gives the verdicts from the findings of advice.go, needs.go and outside.go. words.go, remarks.go and
// table.go word them.
package status

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh"
)

// Help explains the page.
const Help = `Show for each namespace in the mesh which pods have the proxy, who calls whom, what was denied, and what
is still plaintext. Denials show at once, and other calls within two minutes.
COUNT is connections, unless it says requests. A * stands for several values that were counted together.

There is one verdict for requiring mutual TLS (strict mode), and one for restricting egress. Both are based on recorded
traffic. Set --since to include your least frequent job, or only the time since a fix.
With -o json or yaml, steps.mutual_tls.verdict and steps.egress.verdict are off, ready, blocked, unknown or done.
The namespace's own verdict is for both steps at once, and is off, ready, blocked, unknown or strict.
The exit code does not depend on a verdict.`

// Input is what the members have answered.
type Input struct {
	Shown []*adminv1.MeshNamespace // the namespaces that were asked for
	All   []*adminv1.MeshNamespace // those of the mesh and of PeerNamespaces, in all clusters

	Intentions []*identity.Intention

	Traffic   []identity.Traffic
	Gaps      []string // of the traffic, and of the namespaces that are shown
	Elsewhere []string // gaps of clusters with no namespace on the page; they do not affect a verdict
	Since     time.Duration
	Now       time.Time
}

// PeerNamespaces returns the namespaces of the pods that have called or were called in plaintext. The record of a call
// to a headless Service names only a pod, so the page needs the Services of that pod's namespace.
func PeerNamespaces(traffic []identity.Traffic) []string {
	names := map[string]bool{}
	for _, t := range traffic {
		if namespace, _, isPod := strings.Cut(t.Peer, "/"); isPod {
			names[namespace] = true
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// Status is the page. Its texts are as others wrote them, until Table makes them printable.
type Status struct {
	Namespaces []*Namespace `json:"namespaces"`
	Gaps       []string     `json:"gaps,omitempty"`

	now time.Time
}

// Off is the mode of a namespace without the label.
const Off = "off"

// The verdicts about a permissive namespace. That of any other is its mode.
const (
	Ready   = "ready"
	Blocked = "blocked"
	Unknown = "unknown"
)

// Done is the verdict about a step that has been taken.
const Done = "done"

// Restricted is the egress of a strict namespace that does not have the label for permissive egress.
const Restricted = "restricted"

// Steps has the two steps by which a namespace is locked down.
type Steps struct {
	MutualTLS Step `json:"mutual_tls"` // strict mode with permissive egress
	Egress    Step `json:"egress"`     // restricting egress as well
}

// Step says whether a step can be taken.
type Step struct {
	Verdict   string     `json:"verdict"`             // Off, Ready, Blocked, Unknown or Done
	Obstacles []Obstacle `json:"obstacles,omitempty"` // with Done: what is denied or not protected
	Doubts    []string   `json:"doubts,omitempty"`
	Command   string     `json:"command,omitempty"` // takes the step, if it is ready and the next one
}

// Namespace is the part of the page about one namespace of one cluster.
type Namespace struct {
	Cluster   string     `json:"cluster"`
	Name      string     `json:"name"`
	Mode      string     `json:"mode"` // Off, mesh.Permissive or mesh.Strict
	Workloads []Workload `json:"workloads,omitempty"`
	Services  []Service  `json:"services,omitempty"`
	Calls     []*Call    `json:"calls,omitempty"`
	Denied    []*Call    `json:"denied,omitempty"`
	Plain     []*Call    `json:"plain,omitempty"`
	Outside   []*Call    `json:"outside,omitempty"`
	Notes     []string   `json:"notes,omitempty"`

	RecordsSince time.Time  `json:"records_since,omitzero"` // its first traffic that no member can have lost
	Verdict      string     `json:"verdict"`
	Obstacles    []Obstacle `json:"obstacles,omitempty"` // of a strict namespace: what it refuses
	Doubts       []string   `json:"doubts,omitempty"`    // why the records may not show every obstacle
	Command      string     `json:"command,omitempty"`   // takes the namespace to the next mode
	// First creates the rules that calls need once Command or an obstacle's advice has brought them into the mesh.
	First []string `json:"first,omitempty"`

	// Verdict, Obstacles, Doubts and Command are about taking both steps at once.
	Egress string `json:"egress"` // mesh.Permissive or Restricted
	Steps  Steps  `json:"steps"`

	first  map[string]bool
	exempt bool // see index.isExempt
	listed *adminv1.MeshNamespace
}

// Workload is the unfinished pods of one owner.
type Workload struct {
	Name         string     `json:"name"`
	IDs          []string   `json:"ids,omitempty"`
	Pods         uint32     `json:"pods"`
	Meshed       uint32     `json:"meshed"`
	Unmeshed     []Unmeshed `json:"unmeshed,omitempty"`
	SkipInbound  []uint32   `json:"skip_inbound,omitempty"`
	SkipOutbound []uint32   `json:"skip_outbound,omitempty"`
	Outside      []string   `json:"outside,omitempty"`
	OutsideHosts []string   `json:"outside_hosts,omitempty"`
	Permissive   []uint32   `json:"permissive,omitempty"` // the ports that all its proxies keep permissive
	Unready      []Unmeshed `json:"unready,omitempty"`    // of the meshed pods: their proxy has no identity or no rules
	Outdated     []Unmeshed `json:"outdated,omitempty"`   // of the meshed pods: their proxy enforces no revocations
}

// Unmeshed is the pods that lack the proxy, or a working one, for one reason.
type Unmeshed struct {
	Reason string   `json:"reason"`
	Count  uint32   `json:"count"`
	Pods   []string `json:"pods,omitempty"` // the first few

	OptedOut bool `json:"opted_out,omitempty"`
}

func newUnmeshed(u *adminv1.MeshWorkload_Unmeshed) Unmeshed {
	return Unmeshed{u.Reason, u.Count, u.Pods, u.OptedOut}
}

// Service is a Service of Kubernetes.
type Service struct {
	Name         string   `json:"name"`
	Workloads    []string `json:"workloads,omitempty"`
	Pods         uint32   `json:"pods"`
	Meshed       uint32   `json:"meshed"`
	Exported     bool     `json:"exported,omitempty"`
	ImportedFrom string   `json:"imported_from,omitempty"`
	Fault        string   `json:"fault,omitempty"`
}

// Call adds up the records of one caller, destination, port and outcome.
type Call struct {
	From        string    `json:"from"`
	To          string    `json:"to"`
	FromID      string    `json:"from_id,omitempty"`
	ToID        string    `json:"to_id,omitempty"`
	Port        uint16    `json:"port"`           // 0: not recorded
	HTTP        string    `json:"http,omitempty"` // of denied requests: method and path
	Connections uint64    `json:"connections"`
	Requests    uint64    `json:"requests,omitempty"`
	Last        time.Time `json:"last"`
	Rules       []string  `json:"rules,omitempty"` // that decided
	Denied      bool      `json:"denied,omitempty"`
	Reason      string    `json:"reason,omitempty"`
	// StrictDenies marks a plain connection that only permissive mode or permissive egress lets through.
	StrictDenies bool `json:"strict_denies,omitempty"`
	// Settled says what has changed since, so that a denial or a plain connection will not happen again.
	Settled string `json:"settled,omitempty"`
	Command string `json:"command,omitempty"` // that would allow it

	opened time.Time // of the last new connection; zero: the records show only open ones

	passed         span      // the same caller's allowed calls to the destination
	passedByRule   bool      // an intention has allowed one of those since Last
	firstListed    time.Time // of the first of those that needed no intention
	ruled, unruled time.Time // of the last call that one of Rules decided, and of the last that no intention did

	unsure bool // a shadow rule or folding hides what strict mode would do with this connection to the outside
}

// Obstacle is something that strict mode breaks or leaves unprotected.
type Obstacle struct {
	What string `json:"what"`
	Do   string `json:"do"`
	// Paste is a command or an annotation. It holds only checked names.
	Paste string `json:"paste,omitempty"`
	// Workload is the NAMESPACE/WORKLOAD whose pod template takes the annotation, if that is known.
	Workload string `json:"workload,omitempty"`
}

// Build makes the page.
func Build(in Input) *Status {
	s := &Status{Namespaces: []*Namespace{}, now: in.Now}
	s.Gaps = slices.Compact(slices.Sorted(slices.Values(slices.Concat(in.Gaps, in.Elsewhere))))
	x := newIndex(slices.Concat(in.Shown, in.All), in.Now.Add(-in.Since))
	x.hosts = newHostCalls(in.Traffic)
	for _, w := range in.Shown {
		s.Namespaces = append(s.Namespaces, newNamespace(w))
	}
	slices.SortFunc(s.Namespaces, func(a, b *Namespace) int {
		return cmp.Or(cmp.Compare(a.Cluster, b.Cluster), cmp.Compare(a.Name, b.Name))
	})
	x.noteProxies(in.Traffic, in.Now)
	x.notePlain(in.Traffic)
	x.needs, x.rules = x.callers.Needs(in.Traffic), newRuleSets(in.Intentions)
	strays := x.distribute(in.Traffic, s.Namespaces)
	complete, _ := readGaps(in.Gaps)
	for _, n := range s.Namespaces {
		if !n.RecordsSince.IsZero() && n.RecordsSince.Before(complete) {
			n.RecordsSince = complete
		}
		n.Notes = append(n.Notes, x.hostNotes(n)...)
		n.Notes = append(n.Notes, x.sharedIDs(n)...)
		n.Notes = append(n.Notes, x.namesakes(n)...)
		x.judge(n, &in, strays)
		n.First = slices.Sorted(maps.Keys(n.first))
	}
	return s
}

func newNamespace(w *adminv1.MeshNamespace) *Namespace {
	n := &Namespace{
		Cluster: w.Cluster, Name: w.Name, Mode: cmp.Or(w.Label, Off), first: map[string]bool{}, listed: w,
		Egress: mesh.Permissive,
	}
	if label := w.GetEgress().GetLabel(); !mesh.IsPermissiveEgress(label) {
		if mesh.IsStrict(w.Label) {
			n.Egress = Restricted
		}
		if label != "" {
			n.Notes = append(n.Notes, noteOfEgressLabel(label))
		}
	}
	if mesh.IsStrict(w.Label) {
		if n.Mode = mesh.Strict; w.Label != mesh.Strict {
			n.Notes = append(n.Notes, "the mesh label has the unknown value "+w.Label+", which counts as strict. "+
				"Set it to permissive or strict")
		}
	}
	for _, l := range w.Workloads {
		n.Workloads = append(n.Workloads, newWorkload(l))
		for _, u := range l.Outdated {
			n.Notes = append(n.Notes, fmt.Sprintf("%s/%s has %s whose proxy still accepts revoked SVIDs (%s): %s",
				w.Name, l.Name, prose.Count(u.Count, "pod", "pods"), strings.Join(u.Pods, ", "), u.Reason))
		}
		for _, item := range slices.Sorted(maps.Keys(l.Ineffective)) {
			n.Notes = append(n.Notes, fmt.Sprintf("%s in the annotation %s of %s has no effect, and new pods with "+
				"this value are rejected: %s", item, mesh.AnnotationOutside, l.Name, l.Ineffective[item]))
		}
	}
	for _, v := range w.Services {
		n.Services = append(n.Services,
			Service{v.Name, v.Workloads, v.Pods, v.Meshed, v.Exported, v.ImportedFrom, v.Fault})
		if n.Mode != mesh.Strict && 0 < v.Meshed && v.Meshed < v.Pods {
			n.Notes = append(n.Notes, "Service "+v.Name+" has pods with and without the proxy. Calls to the "+
				"Service use plaintext as long as a pod without the proxy is ready")
		}
	}
	slices.SortFunc(n.Workloads, func(a, b Workload) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(n.Services, func(a, b Service) int { return cmp.Compare(a.Name, b.Name) })
	return n
}

func newWorkload(w *adminv1.MeshWorkload) Workload {
	out := Workload{
		Name: w.Name, IDs: w.Ids, Pods: w.Pods, Meshed: w.Pods, SkipInbound: w.SkipInbound,
		SkipOutbound: w.SkipOutbound, Outside: w.Outside, OutsideHosts: w.OutsideHosts, Permissive: w.Permissive,
	}
	for _, u := range w.Unready {
		out.Unready = append(out.Unready, newUnmeshed(u))
	}
	for _, u := range w.Outdated {
		out.Outdated = append(out.Outdated, newUnmeshed(u))
	}
	for _, u := range w.Unmeshed {
		out.Meshed -= min(u.Count, out.Meshed)
		out.Unmeshed = append(out.Unmeshed, newUnmeshed(u))
	}
	return out
}
