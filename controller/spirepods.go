package controller

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/labels"

	"countersign.io/countersign/config/importer/spire"
	"countersign.io/countersign/identity"
)

// SPIRE's controller manager makes an entry for each pod that a ClusterSPIFFEID selects. We make one for the whole
// namespace wherever that gives every pod the same result, so that a new pod needs no write and no quorum. Entries
// cannot say that a label is absent, or yield to one another. Where that matters, we too make one for each pod.

// spiffeID is a ClusterSPIFFEID that has been read.
type spiffeID struct {
	spiffeIDSpec
	object       *unstructured.Unstructured
	pods, spaces labels.Selector
	id           *spireTemplate
	dns, extra   []*spireTemplate
	// fault is why it gives nothing. It still keeps other resources from its pods, as it does in SPIRE.
	fault error
	// noBundle is why it gives nothing new: see checkBundles.
	noBundle error
}

func readSPIFFEID(o *unstructured.Unstructured) *spiffeID {
	s := &spiffeID{object: o}
	if s.fault = readSpec(o, &s.spiffeIDSpec); s.fault != nil {
		_ = readSpec(o, &s.spiffeIDReach) // it complains of the other fields, but reads these
	}
	var errPods, errSpaces error
	s.pods, errPods = selectorOf(s.PodSelector)
	s.spaces, errSpaces = selectorOf(s.NamespaceSelector)
	if err := errors.Join(errPods, errSpaces); err != nil { // SPIRE ignores such a resource too
		s.pods, s.spaces, s.fault = labels.Nothing(), labels.Nothing(), fmt.Errorf("invalid label selector: %w", err)
	}
	read := func(field string, texts ...string) (out []*spireTemplate) {
		for _, text := range texts {
			t, err := parseSPIRETemplate(text)
			if out = append(out, t); err != nil && s.fault == nil {
				s.fault = fmt.Errorf("%s: %w", field, err)
			}
		}
		return out
	}
	s.id = read("spiffeIDTemplate", s.SPIFFEIDTemplate)[0]
	s.dns = read("dnsNameTemplates", s.DNSNameTemplates...)
	s.extra = read("workloadSelectorTemplates", s.WorkloadSelectorTemplates...)
	return s
}

func (s *spiffeID) reductions() []string {
	out := reductions(s.Admin, s.Downstream, s.WorkloadSelectorTemplates, s.TTL.Duration, s.JWTTTL.Duration)
	for _, text := range s.WorkloadSelectorTemplates {
		if ours, _, err := spire.Selector(text); err == nil && !ours.Proven() {
			out = append(out, "selector "+ours.Name()+" describes a process, so it never matches a pod that uses "+
				"the CSI volume")
		}
	}
	return out
}

// podPlanner turns the ClusterSPIFFEIDs into entries, one namespace at a time. It makes no requests.
type podPlanner struct {
	td        spiffeid.TrustDomain
	cluster   string
	data      templateData // without a pod
	all       []*spiffeID  // the oldest first
	defaultID string       // the cluster's path template; empty: none
	sees      bool         // the members can watch the pods' labels

	rivals map[string][]*identity.Entry         // by hint
	held   func(owner string) []*identity.Entry // the entries that exist
}

func (p *podPlanner) owner(s *spiffeID, namespace string) string {
	return kindSPIFFEID.owner(p.cluster, s.object.GetName()+"/"+namespace)
}

// namespacePlan is the entries of one namespace.
type namespacePlan struct {
	traits    traits
	selecting []*spiffeID        // the fallbacks last, and otherwise the oldest first
	perPod    map[*spiffeID]bool // those that addPod makes entries for
	entries   []*identity.Entry
	unserved  []*corev1.Pod       // those that addPod has found no ID for
	faults    map[*spiffeID]error // about the first pod that gets nothing although it is selected

	rivals map[*spiffeID]entriesByPod // those that may match in this namespace
	held   map[*spiffeID]entriesByPod // the entries of the resources with noBundle
}

// plan returns the entries for the whole namespace. If perPod is not empty, the caller must call addPod for each pod.
func (p *podPlanner) plan(ns *corev1.Namespace) *namespacePlan {
	plan := &namespacePlan{
		traits: namespaceTraits(p.cluster, ns), perPod: map[*spiffeID]bool{}, faults: map[*spiffeID]error{},
		rivals: map[*spiffeID]entriesByPod{}, held: map[*spiffeID]entriesByPod{},
	}
	for _, fallback := range []bool{false, true} {
		for _, s := range p.all {
			if s.Fallback == fallback && s.spaces.Matches(labels.Set(ns.Labels)) {
				plan.selecting = append(plan.selecting, s)
			}
		}
	}
	for i, s := range plan.selecting {
		if s.fault != nil {
			continue
		}
		plan.rivals[s] = groupByPod(p.rivals[s.Hint], plan.traits)
		if s.noBundle != nil { // an entry for the namespace would serve new pods too
			if plan.held[s] = groupByPod(p.held(p.owner(s, ns.Name)), plan.traits); len(plan.held[s]) > 0 {
				plan.perPod[s] = true
			}
			continue
		}
		entries, ok := p.shared(s, ns.Name)
		ok = ok && len(plan.rivals[s]) == 0
		if ok && (len(entries) == 0 || !slices.ContainsFunc(plan.selecting[:i], func(before *spiffeID) bool {
			return p.mayDisplace(before, s, ns.Name, entries[0].SPIFFEID)
		})) {
			plan.entries = append(plan.entries, entries...)
		} else {
			plan.perPod[s] = true
		}
	}
	return plan
}

// shared returns entries that give each pod of the namespace what the resource by itself would, if there are such.
func (p *podPlanner) shared(s *spiffeID, namespace string) (entries []*identity.Entry, ok bool) {
	perPod := func(t *spireTemplate) bool { return t.perPod }
	if s.AutoPopulateDNSNames || s.id.perPod || slices.ContainsFunc(slices.Concat(s.dns, s.extra), perPod) {
		return nil, false
	}
	all, err := terms(identity.SelectorPodLabel, identity.SelectorPodLabelKey, s.PodSelector)
	if err != nil || len(all) > 0 && !p.sees {
		return nil, false
	}
	sets, err := selectorSets(p.cluster,
		append(all, term{name: identity.SelectorNSLabel, key: nameLabel, values: []string{namespace}}))
	if err != nil {
		return nil, false
	}
	base, err := p.render(s, p.data.forNamespace(namespace), nil)
	if err != nil || base == nil {
		return nil, err == nil
	}
	// A selector has no placeholders, and whether a DNS name is valid depends on the pod.
	if strings.Contains(fmt.Sprint(base.Selectors, base.DNSNames), "{") {
		return nil, false
	}
	for _, set := range sets {
		e := *base
		e.Selectors = identity.SortSelectors(append(set, base.Selectors...))
		if checkSPIREEntry(p.td, &e) != nil {
			return nil, false
		}
		entries = append(entries, &e)
	}
	return entries, true
}

// mayDisplace reports whether a resource that comes before s could keep s's ID from any pod of the namespace.
// When in doubt it says yes.
func (p *podPlanner) mayDisplace(before, s *spiffeID, namespace, id string) bool {
	switch {
	case disjoint(before, s):
		return false
	case s.Fallback && !before.Fallback, s.Hint != "" && s.Hint == before.Hint:
		return true
	case before.fault != nil && !before.mayMask(s):
		return false
	case before.id.perPod:
		return true
	}
	other, err := before.id.render(p.data.forNamespace(namespace))
	return err != nil || overlap(other, id)
}

// disjoint reports whether two resources need different values of one label of a pod.
func disjoint(a, b *spiffeID) bool {
	if a.PodSelector == nil || b.PodSelector == nil {
		return false
	}
	for key, value := range a.PodSelector.MatchLabels {
		if other, ok := b.PodSelector.MatchLabels[key]; ok && other != value {
			return true
		}
	}
	return false
}

// addPod adds the entries that are for this pod alone. services are the names of the Services that it is behind.
func (p *podPlanner) addPod(plan *namespacePlan, pod *corev1.Pod, services []string) {
	data := p.data.forPod(pod)
	claimed := false // by a resource that is no fallback
	hints, given := map[string]bool{}, map[string]bool{}
	var refused []*spiffeID // those that give the pod nothing here, but may in SPIRE
	for _, s := range plan.selecting {
		if s.Fallback && claimed || !s.pods.Matches(labels.Set(pod.Labels)) {
			continue
		}
		e, err := (*identity.Entry)(nil), s.fault
		if err == nil {
			e, err = p.forPod(s, data, services)
		}
		fail := func(err error) {
			if plan.perPod[s] && plan.faults[s] == nil {
				plan.faults[s] = fmt.Errorf("pod %s/%s gets no identity from this resource: %w",
					pod.Namespace, pod.Name, err)
			}
		}
		if errors.Is(err, errNoID) { // for SPIRE too, so a fallback applies
			fail(err)
			continue
		}
		if claimed = claimed || !s.Fallback; e == nil && err == nil {
			continue
		}
		hidden := hints[s.Hint]
		hints[s.Hint] = s.Hint != ""
		if err != nil {
			fail(err)
			refused = append(refused, s)
			continue
		}
		key := fmt.Sprint(e.SPIFFEID, e.Selectors)
		hidden, given[key] = hidden || given[key], true
		if hidden || !plan.perPod[s] {
			continue
		}
		if err := checkMasked(s, e.SPIFFEID, refused, data); err != nil {
			fail(err)
		} else if err := plan.add(s, pod, e); err != nil {
			fail(err)
		}
	}
	if len(given) == 0 {
		plan.unserved = append(plan.unserved, pod)
	}
}

// add adds a pod's entry, unless it has a rival. If the resource lacks a bundle, it adds what the pod already has.
func (plan *namespacePlan) add(s *spiffeID, pod *corev1.Pod, e *identity.Entry) error {
	if len(plan.rivals[s]) > 0 || s.noBundle != nil {
		known := plan.traits.withPod(pod)
		if rival := plan.rivals[s].find(pod, known.mayMatch); rival != nil {
			return errRival(rival)
		}
		if s.noBundle != nil {
			e = keptForPod(plan.held[s], pod, known, e)
		}
	}
	if e != nil {
		plan.entries = append(plan.entries, e)
	}
	return nil
}

// errNoID marks a template that yields no SPIFFE ID for a pod, for example because the pod lacks a label.
var errNoID = errors.New("spiffeIDTemplate")

func (p *podPlanner) forPod(s *spiffeID, data *templateData, services []string) (*identity.Entry, error) {
	text, err := s.id.render(data)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", errNoID, err)
	}
	// This and the next check keep a pod's annotation from becoming a placeholder.
	if id, err := spiffeid.FromString(text); err != nil || !id.MemberOf(p.td) {
		return nil, fmt.Errorf("%w: %.200q is not a SPIFFE ID of trust domain %s", errNoID, text, p.td)
	}
	e, err := p.render(s, data, services)
	if e == nil {
		return nil, err
	}
	for _, name := range e.DNSNames {
		if err := identity.ParseDNSName(name); err != nil {
			return nil, err
		}
	}
	ofPod := p.selectorsOfPod(data.PodMeta.Namespace, data.PodMeta.UID)
	e.Selectors = identity.SortSelectors(append(e.Selectors, ofPod...))
	return e, checkSPIREEntry(p.td, e)
}

func (p *podPlanner) selectorsOfPod(namespace, uid string) []identity.Selector {
	return []identity.Selector{
		identity.Selector("k8s:cluster:" + p.cluster), identity.Selector("k8s:ns:" + namespace),
		identity.Selector("k8s:pod-uid:" + uid),
	}
}

// render returns the entry with only the selectors of workloadSelectorTemplates that the data leaves open. It returns
// nil and no error if one of those selectors rules the pods out.
func (p *podPlanner) render(s *spiffeID, data *templateData, services []string) (*identity.Entry, error) {
	namespace := data.PodMeta.Namespace
	e := &identity.Entry{
		Hint: s.Hint, X509TTL: min(s.TTL.Duration, identity.MaxX509TTL),
		JWTTTL:    min(s.JWTTTL.Duration, identity.MaxJWTTL),
		ManagedBy: p.owner(s, namespace),
	}
	known := map[string]string{
		"k8s:ns": namespace, "k8s:sa": data.PodSpec.ServiceAccountName,
		"k8s:pod-name": data.PodMeta.Name, "k8s:pod-uid": data.PodMeta.UID,
	}
	for _, t := range s.extra {
		text, err := t.render(data)
		if err != nil {
			return nil, fmt.Errorf("workloadSelectorTemplates: %w", err)
		}
		selector, _, err := spire.Selector(text)
		if err != nil {
			return nil, fmt.Errorf("workloadSelectorTemplates: %w", err)
		}
		switch value, ok := known[selector.Name()]; {
		case ok && value == selector.Value():
		case ok && !strings.Contains(value+selector.Value(), "{"):
			return nil, nil
		default:
			e.Selectors = append(e.Selectors, selector)
		}
	}
	var err error
	if e.SPIFFEID, err = s.id.render(data); err != nil {
		return nil, fmt.Errorf("spiffeIDTemplate: %w", err)
	}
	for _, name := range s.FederatesWith {
		td, err := spiffeid.TrustDomainFromString(name)
		if err != nil {
			return nil, fmt.Errorf("federatesWith %.200q: %w", name, err)
		}
		if td != p.td { // SPIRE accepts its own name, whose bundle every workload has
			e.FederatesWith = append(e.FederatesWith, td.Name())
		}
	}
	var names []string
	for _, t := range s.dns {
		name, err := t.render(data)
		if err != nil {
			return nil, fmt.Errorf("dnsNameTemplates: %w", err)
		}
		names = append(names, name)
	}
	if s.AutoPopulateDNSNames {
		names = append(names, serviceNames(services, namespace, data.ClusterDomain)...)
	}
	setDNSNames(e, names)
	return e, nil
}

// serviceNames returns the DNS names that autoPopulateDNSNames adds, in SPIRE's order. It leaves out invalid ones,
// or whoever may create a Service could take the identities of the pods that it selects.
func serviceNames(services []string, namespace, domain string) (names []string) {
	for _, s := range services {
		names = append(names, s, s+"."+namespace, s+"."+namespace+".svc", s+"."+namespace+".svc."+domain)
	}
	slices.Sort(names)
	return slices.DeleteFunc(names, func(name string) bool {
		name = strings.ToLower(name)
		return identity.ParseDNSName(name) != nil || hasReservedHyphens(name)
	})
}

func hasReservedHyphens(name string) bool {
	return slices.ContainsFunc(strings.Split(name, "."), func(label string) bool {
		return len(label) > 4 && label[2:4] == "--" && label[:2] != "xn"
	})
}

// setDNSNames gives the entry as many of the names as fit. As in SPIRE, the first is also the common name.
func setDNSNames(e *identity.Entry, names []string) {
	for _, name := range names {
		if name = strings.ToLower(name); len(e.DNSNames) < identity.MaxDNSNames && !slices.Contains(e.DNSNames, name) {
			e.DNSNames = append(e.DNSNames, name)
		}
	}
	if len(names) > 0 && identity.ParseCommonName(names[0]) == nil {
		e.CommonName = names[0]
	}
}

// checkSPIREEntry also refuses what SPIRE gives to no workload. While SPIRE trusts our roots, such an ID could pass for
// its server or for one of its agents.
func checkSPIREEntry(td spiffeid.TrustDomain, e *identity.Entry) error {
	if path := pathOf(e.SPIFFEID); len(path) > 0 && mayEqual(path[0], "spire") {
		return fmt.Errorf("SPIFFE ID %.200q is not allowed, because paths below /spire are reserved for SPIRE's "+
			"server and agents", e.SPIFFEID)
	}
	for _, name := range e.DNSNames {
		if hasReservedHyphens(name) {
			return fmt.Errorf("DNS name %.200q is invalid in SPIRE, because a label has hyphens as its third and "+
				"fourth characters", name)
		}
	}
	return identity.CheckEntry(td, e)
}

// reductions lists what the workloads of a resource get less than from SPIRE, apart from whole entries.
func reductions(admin, downstream bool, selectors []string, lifetimes ...time.Duration) (out []string) {
	const byHand = " is ignored, because a Kubernetes resource cannot grant privileges. To grant them, use "
	if admin {
		out = append(out, "admin"+byHand+"\"countersign entry create --admin-role ROLE\"")
	}
	if downstream {
		out = append(out, "downstream"+byHand+"\"countersign entry create --downstream\"")
	}
	if slices.Max(lifetimes) > identity.MaxX509TTL {
		out = append(out, "a lifetime is shortened to 24h, the longest that members issue")
	}
	for _, text := range selectors {
		if ours, setting, err := spire.Selector(text); err == nil && setting != "" {
			out = append(out, "selector "+ours.Name()+" matches only if agents have the setting "+setting)
		}
	}
	return out
}
