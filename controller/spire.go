package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/events"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
)

// SPIREConfig says which resources of SPIRE's controller manager are followed, and how. The fields mean what that
// program's settings do.
type SPIREConfig struct {
	ClassName          string
	WatchClassless     bool
	ClusterName        string // for templates and node aliases; empty: Config.Cluster
	ClusterDomain      string
	IgnoreNamespaces   []string // regular expressions
	Parents            []string // each PARENT-ID=SELECTOR,..., as for countersign import spire
	IgnoreAgentAccount bool     // likewise
}

const (
	partSPIRE = "reconciling SPIRE's resources"
	// The requests that are no namespace's name.
	requestSPIFFEIDs   = "/ids"
	requestStatic      = "/static"
	requestFederations = "/federations"
	// repeatEvents is how often events are written again. The API server drops them after an hour.
	repeatEvents = 30 * time.Minute
	// awaitReplacement is how long old entries stay while the creation of their owner's new ones fails.
	awaitReplacement = 5 * time.Minute
)

// spireResources follows ClusterSPIFFEID, ClusterStaticEntry and ClusterFederatedTrustDomain.
//
// It never writes to them. SPIRE's controller manager may still run and owns their status, and a finalizer of ours
// would stand in the way of going back. So it reports by events, and finds the records of deleted resources by their
// managed_by. One worker makes all calls of Reconcile, and owns the fields other than blocked, hints and denied.
type spireResources struct {
	entryWriter
	reader  client.Reader // a cache, which watch fills
	live    client.Reader // which asks the API server
	watch   func(context.Context, client.Object) error
	events  events.EventRecorder
	enqueue func(name string)
	kube    *cached[[]*adminv1.KubeCluster]
	partner *federations
	ignored []*regexp.Regexp

	planner *podPlanner          // nil until the ClusterSPIFFEIDs have been read
	names   []string             // of the ClusterSPIFFEIDs that exist or still have entries
	pinned  map[types.UID]string // the digest of each trustDomainBundle when it was last pinned
	said    map[string]string    // the last event about each subject
	saidAt  time.Time            // when said was last emptied
	failing map[string]error     // by request
	blocked atomic.Bool          // somebody else's entry stands in the way of one of ours

	sideEffect bool  // the members have refused an entry of the current request for a side effect
	leftOver   error // names such an entry if it has no resource that could report it

	hints        sync.Map          // its keys are the hints that resources have had
	staticRivals []*identity.Entry // only hint, selectors and owner; nil until the ClusterStaticEntries have been read
	caughtUp     bool              // the cache has once had the same ClusterFederatedTrustDomains as the API server
	bundles      map[string]bool   // the last result of knownBundles

	denied     sync.Map             // by template of IDs: whether a deny names some of them
	stuckSince map[string]time.Time // by owner: since when creating its entries has failed
	allowedIDs map[string]string    // by owner: the last declaration.id that the members did not refuse
}

func newSPIREResources(cfg *Config, reader, live client.Reader, watch func(context.Context, client.Object) error,
	recorder events.EventRecorder, keep time.Duration, enqueue func(string)) (*spireResources, error) {
	r := &spireResources{
		entryWriter: entryWriter{cfg: cfg}, reader: reader, watch: watch, events: recorder, enqueue: enqueue,
		live: live, kube: kubeClusters(cfg.Admin, keep),
		partner: newFederations(cfg, federationsOf(cfg.Federation, min(keep, statusEvery)), live),
		pinned:  map[types.UID]string{}, said: map[string]string{}, failing: map[string]error{},
		stuckSince: map[string]time.Time{}, allowedIDs: map[string]string{},
	}
	if _, err := r.translate(nil, nil); err != nil { // it checks the parents
		return nil, fmt.Errorf("%w: %s", identity.ErrInvalid, inChartTerms(importer.Reason(err)))
	}
	for _, text := range cfg.SPIRE.IgnoreNamespaces {
		pattern, err := regexp.Compile(text)
		if err != nil {
			return nil, fmt.Errorf("%w: ignore_namespaces: %v", identity.ErrInvalid, err)
		}
		r.ignored = append(r.ignored, pattern)
	}
	ours := func(owner string) bool {
		return strings.HasPrefix(owner, kindSPIFFEID.owner(cfg.Cluster, "")) ||
			strings.HasPrefix(owner, kindStatic.owner(cfg.Cluster, ""))
	}
	r.entries = newMirror(cfg.Admin, keep, ours, func(e *identity.Entry) {
		_, ourHint := r.hints.Load(e.Hint)
		if ourHint && mayBeRival(e) || ours(e.ManagedBy) || r.blocked.Swap(false) {
			enqueue(requestSPIFFEIDs)
			enqueue(requestStatic)
		}
	})
	return r, nil
}

// Reconcile implements reconcile.Reconciler.
func (r *spireResources) Reconcile(ctx context.Context, req ctrl.Request) (result ctrl.Result, err error) {
	if time.Since(r.saidAt) >= repeatEvents {
		clear(r.said)
		r.saidAt = time.Now()
	}
	r.sideEffect, r.leftOver = false, nil
	switch req.Name {
	case requestSPIFFEIDs:
		result, err = r.follow(ctx, kindSPIFFEID, r.putSPIFFEIDs)
	case requestStatic:
		result, err = r.follow(ctx, kindStatic, r.putStaticEntries)
	case requestFederations:
		result, err = r.follow(ctx, kindFederation, r.putFederations)
		result.RequeueAfter = min(result.RequeueAfter, r.cfg.Resync) // no change reports a refresh that fails
		if r.bundles != nil {                                        // a resource has named a trust domain
			_, listing := r.knownBundles(ctx)
			err = cmp.Or(err, listing)
		}
	default:
		err = r.putNamespace(ctx, req.Name)
	}
	if r.sideEffect { // no event says that somebody has added or deleted a deny
		result.RequeueAfter = r.cfg.Resync
	}
	if delete(r.failing, req.Name); err != nil {
		r.failing[req.Name], result = err, ctrl.Result{}
	} else if r.leftOver != nil {
		r.failing[req.Name] = r.leftOver
	}
	var fault error
	for _, fault = range r.failing {
		break
	}
	r.cfg.report(partSPIRE, fault)
	return result, err
}

// follow passes put the resources of our class, the oldest first. A kind that the API server does not know has none.
func (r *spireResources) follow(ctx context.Context, kind spireKind,
	put func(context.Context, []*unstructured.Unstructured) error) (ctrl.Result, error) {
	result := ctrl.Result{RequeueAfter: repeatEvents}
	one, list := &unstructured.Unstructured{}, &unstructured.UnstructuredList{}
	one.SetGroupVersionKind(kind.gvk(""))
	list.SetGroupVersionKind(kind.gvk("List"))
	err := r.watch(ctx, one)
	if meta.IsNoMatchError(err) {
		result.RequeueAfter, err = r.cfg.Resync, nil // it may be defined later
	} else if err == nil {
		err = r.reader.List(ctx, list, client.UnsafeDisableDeepCopy)
		if err == nil && kind == kindFederation {
			err = r.checkCaughtUp(ctx, list)
		}
	}
	if errors.Is(err, errBehind) {
		return result, nil // the watch enqueues this again when it delivers what is missing
	} else if err != nil {
		return result, fmt.Errorf("reading the %s resources: %w", kind.name, err)
	}
	var all []*unstructured.Unstructured
	for i := range list.Items {
		o := &list.Items[i]
		class, _, _ := unstructured.NestedString(o.Object, "spec", "className")
		if class == r.cfg.SPIRE.ClassName || class == "" && r.cfg.SPIRE.WatchClassless {
			all = append(all, o)
			continue
		}
		r.say(o, "", corev1.EventTypeNormal, "OtherClass", fmt.Sprintf(
			"Countersign ignores this resource, because its className is %q, and the chart's value spire.className "+
				"is %q", class, r.cfg.SPIRE.ClassName))
	}
	slices.SortFunc(all, func(a, b *unstructured.Unstructured) int {
		return cmp.Or(a.GetCreationTimestamp().Compare(b.GetCreationTimestamp().Time),
			cmp.Compare(a.GetUID(), b.GetUID())) // as SPIRE breaks a tie
	})
	return result, put(ctx, all)
}

// putSPIFFEIDs reads the resources, and enqueues every namespace that exists or has entries.
func (r *spireResources) putSPIFFEIDs(ctx context.Context, all []*unstructured.Unstructured) error {
	if r.staticRivals == nil {
		return nil // setStaticRivals will enqueue this again
	}
	clusters, err := r.kube.get(ctx)
	if err != nil {
		return err
	}
	kube, err := shapesOf(r.cfg.Cluster, clusters)
	if err != nil {
		return err
	}
	var namespaces corev1.NamespaceList
	if err := cmp.Or(r.entries.fresh(ctx), r.list(ctx, &corev1.Namespace{}, &namespaces)); err != nil {
		return err
	}
	var read []*spiffeID
	names := map[string]bool{}
	for _, o := range all {
		s := readSPIFFEID(o)
		if s.noBundle, err = r.checkBundles(ctx, s.FederatesWith); err != nil {
			return err
		}
		read, names[o.GetName()] = append(read, s), true
		r.sayOutcome(o, "Countersign issues identities to the matching pods",
			cmp.Or(s.fault, s.noBundle), s.reductions())
	}
	r.planner = &podPlanner{
		td: r.cfg.TrustDomain, cluster: r.cfg.Cluster, sees: kube.sees, all: read, rivals: r.rivalsForPods(read),
		defaultID: kube.usual, held: r.entries.of, data: templateData{
			TrustDomain: r.cfg.TrustDomain.Name(), ClusterName: cmp.Or(r.cfg.SPIRE.ClusterName, r.cfg.Cluster),
			ClusterDomain: r.cfg.SPIRE.ClusterDomain,
		},
	}
	names[newPodsName] = true
	prefix := kindSPIFFEID.owner(r.cfg.Cluster, "")
	for _, owner := range r.entries.owners(prefix) {
		name, namespace, _ := strings.Cut(owner[len(prefix):], "/")
		names[name] = true
		r.enqueue(namespace)
	}
	r.names = slices.Collect(maps.Keys(names))
	for i := range namespaces.Items {
		r.enqueue(namespaces.Items[i].Name)
	}
	return nil
}

// list reads from the cache, which it starts to fill on first use.
func (r *spireResources) list(ctx context.Context, kind client.Object, into client.ObjectList,
	options ...client.ListOption) error {
	if err := r.watch(ctx, kind); err != nil {
		return err
	}
	return r.reader.List(ctx, into, append(options, client.UnsafeDisableDeepCopy)...)
}

// putNamespace brings the entries of all ClusterSPIFFEIDs in one namespace up to date.
func (r *spireResources) putNamespace(ctx context.Context, name string) error {
	if r.planner == nil {
		return nil // putSPIFFEIDs will enqueue it
	}
	plan, err := r.planNamespace(ctx, name)
	if err != nil {
		return fmt.Errorf("reading namespace %s: %w", name, err)
	}
	owner := func(resource string) string { return kindSPIFFEID.owner(r.cfg.Cluster, resource+"/"+name) }
	var owners []string
	for _, resource := range r.names {
		owners = append(owners, owner(resource))
	}
	declared := map[string]declaration{}
	for _, s := range plan.selecting {
		declared[owner(s.object.GetName())] = declaration{s.SPIFFEIDTemplate, acceptedBy(s.object)}
	}
	if err := r.entries.fresh(ctx); err != nil {
		return err
	}
	// Without an answer, what the resources withdraw must still go, and the entries for new pods stay as they are.
	cover, unanswered := r.coverNewPods(ctx, plan, name)
	if unanswered != nil {
		owners = slices.DeleteFunc(owners, func(o string) bool { return o == owner(newPodsName) })
	}
	refused, err := r.sync(ctx, owners, slices.Concat(plan.entries, cover), declared)
	if err = cmp.Or(err, unanswered, refused[owner(newPodsName)]); isSideEffect(err) {
		err = nil // it is tried again, and the resource whose entry is in the way reports it
	}
	if again, _ := r.coverNewPods(ctx, plan, name); err == nil && len(again) != len(cover) {
		r.enqueue(name) // the members have just refused or allowed a new ID
	}
	for _, s := range plan.selecting {
		if fault := cmp.Or(plan.faults[s], refused[owner(s.object.GetName())]); fault != nil {
			r.say(s.object, name, corev1.EventTypeWarning, reasonRefused, "Countersign: "+importer.Reason(fault))
		} else if err == nil {
			delete(r.said, subjectOfEvent(s.object, name)) // so that the same fault is reported if it returns
		}
	}
	return err
}

func (r *spireResources) planNamespace(ctx context.Context, name string) (*namespacePlan, error) {
	var ns corev1.Namespace
	err := r.reader.Get(ctx, client.ObjectKey{Name: name}, &ns)
	ignored := slices.ContainsFunc(r.ignored, func(pattern *regexp.Regexp) bool { return pattern.MatchString(name) })
	if apierrors.IsNotFound(err) || ignored {
		return &namespacePlan{}, nil
	} else if err != nil {
		return nil, err
	}
	plan := r.planner.plan(&ns)
	if len(plan.perPod) == 0 {
		return plan, nil
	}
	var pods corev1.PodList
	if err := r.list(ctx, &corev1.Pod{}, &pods, client.InNamespace(name)); err != nil {
		return nil, err
	}
	var endpoints discoveryv1.EndpointSliceList
	if slices.ContainsFunc(plan.selecting, func(s *spiffeID) bool { return s.AutoPopulateDNSNames }) {
		if err := r.list(ctx, &discoveryv1.EndpointSlice{}, &endpoints, client.InNamespace(name)); err != nil {
			return nil, err
		}
	}
	services := map[types.UID][]string{}
	for _, slice := range endpoints.Items {
		for _, e := range slice.Endpoints {
			if service := slice.Labels[discoveryv1.LabelServiceName]; e.TargetRef != nil && service != "" {
				services[e.TargetRef.UID] = append(services[e.TargetRef.UID], service)
			}
		}
	}
	slices.SortFunc(pods.Items, func(a, b corev1.Pod) int { return strings.Compare(a.Name, b.Name) })
	for i := range pods.Items {
		r.planner.addPod(plan, &pods.Items[i], services[pods.Items[i].UID])
	}
	return plan, nil
}

// sync makes want the entries of these owners. It deletes last, so that a pod whose entry is replaced by another always
// has one. It returns the members' first refusal for each owner, and an error if trying again may help. declared lacks
// the owners whose resource is gone.
func (r *spireResources) sync(ctx context.Context, owners []string, want []*identity.Entry,
	declared map[string]declaration) (refused map[string]error, failure error) {
	if err := r.entries.fresh(ctx); err != nil {
		return nil, err
	}
	for _, owner := range owners {
		defer r.entries.holdChanges(owner)()
	}
	refused, err := r.holdNewIDs(ctx, owners, want, declared)
	if err != nil {
		return nil, err
	}
	isHeld := func(owner string) bool { _, held := refused[owner]; return held }
	owners = slices.DeleteFunc(slices.Clone(owners), isHeld)
	want = slices.DeleteFunc(slices.Clone(want), func(e *identity.Entry) bool { return isHeld(e.ManagedBy) })

	key := func(e *identity.Entry) string { return fmt.Sprintf("%s %q", e.SPIFFEID, e.Selectors) }
	unwanted, byKey := map[string]*identity.Entry{}, map[string]*identity.Entry{}
	for _, owner := range owners {
		for _, e := range r.entries.of(owner) {
			unwanted[e.ID], byKey[key(e)] = e, e
		}
	}
	stuck, outdated := map[string]bool{}, map[string]bool{} // by owner, and by entry ID
	served := map[string]bool{}                             // by owner and selectors
	for _, e := range want {
		var err error
		ctx := accepting(ctx, declared[e.ManagedBy].accepted)
		next, old := api.EntryToWire(e), byKey[key(e)]
		if old == nil {
			err = r.create(ctx, next)
		} else if next.Id = old.ID; !same(api.EntryToWire(old), next) {
			err = r.update(ctx, next)
			outdated[old.ID] = err != nil
		}
		switch reason, _ := outcome(err); {
		case errors.Is(err, identity.ErrUnavailable):
			return refused, err
		case err == nil:
			delete(unwanted, next.Id)
			served[fmt.Sprint(e.ManagedBy, e.Selectors)] = true
		case reason == reasonFailed:
			failure = cmp.Or(failure, err)
			stuck[e.ManagedBy] = stuck[e.ManagedBy] || old == nil
		case reason == reasonConflict:
			r.blocked.Store(true)
			fallthrough
		default:
			refused[e.ManagedBy] = cmp.Or(refused[e.ManagedBy], err)
		}
	}
	for _, owner := range owners {
		if !r.awaitsReplacement(owner, stuck[owner]) {
			continue
		}
		for _, e := range r.entries.of(owner) {
			if !outdated[e.ID] {
				delete(unwanted, e.ID)
			}
		}
	}
	// These include the entries that could not be updated, which may give too much. An entry for new pods goes first,
	// because the members would not see that a pod escapes a deny while it is there.
	for _, e := range slices.SortedFunc(maps.Values(unwanted), func(a, b *identity.Entry) int {
		return cmp.Compare(removalRank(a), removalRank(b))
	}) {
		accepted := declared[e.ManagedBy].accepted
		if isLive(e) && isForOnePod(e.Selectors) && served[fmt.Sprint(e.ManagedBy, e.Selectors)] {
			// holdNewIDs has allowed the template, so the pod's own labels or annotations give it another ID.
			accepted = []string{string(warning.IDChanged)}
		}
		switch err := r.retireFromPod(accepting(ctx, accepted), e); {
		case errors.Is(err, identity.ErrUnavailable):
			return refused, err
		case isSideEffect(err):
			refused[e.ManagedBy] = cmp.Or(refused[e.ManagedBy], err)
			if _, exists := declared[e.ManagedBy]; !exists && !strings.Contains(e.ManagedBy, "/"+newPodsName+"/") {
				r.sayLeftOver(e)
			}
		default:
			failure = cmp.Or(failure, err)
		}
	}
	r.sideEffect = slices.ContainsFunc(slices.Collect(maps.Values(refused)), isSideEffect)
	return refused, failure
}

// sayLeftOver reports an entry that the members would not delete with its resource. SPIRE's resources have no finalizer
// of ours, so there is nothing left to write an event about.
func (r *spireResources) sayLeftOver(e *identity.Entry) {
	r.leftOver = fmt.Errorf("entry %s for %s stays although its resource no longer asks for it, because its workloads "+
		"would otherwise escape a deny. To see that deny and what to do, run: `countersign entry delete %[1]s`",
		e.ID, e.SPIFFEID)
	if r.said[e.ID] == "" {
		r.said[e.ID] = "left over"
		r.cfg.Log.Warn("the entry of a SPIRE resource cannot be deleted", "reason", r.leftOver)
	}
}

func removalRank(e *identity.Entry) int {
	if isPlaceholder(e) && !isForOnePod(podSelectors(e)) {
		return 0
	}
	return 1
}

// awaitsReplacement records whether creating one of the owner's entries has just failed, and reports whether its old
// entries stay for the retry. The time is limited, so that a lasting failure cannot prevent a withdrawal.
func (r *spireResources) awaitsReplacement(owner string, failed bool) bool {
	if !failed {
		delete(r.stuckSince, owner)
		return false
	}
	if r.stuckSince[owner].IsZero() {
		r.stuckSince[owner] = time.Now()
	}
	return time.Since(r.stuckSince[owner]) < awaitReplacement
}

// sayOutcome reports what a resource gives: nothing because of a fault, less than in SPIRE, or everything.
func (r *spireResources) sayOutcome(o *unstructured.Unstructured, good string, fault error, less []string) {
	switch {
	case fault != nil:
		r.say(o, "", corev1.EventTypeWarning, reasonRefused, "Countersign cannot apply this resource: "+
			importer.Reason(fault))
	case len(less) > 0:
		r.say(o, "", corev1.EventTypeWarning, "Reduced", "Countersign applies this resource only in part: "+
			strings.Join(less, "; "))
	default:
		r.say(o, "", corev1.EventTypeNormal, "Followed", good)
	}
}

func subjectOfEvent(o *unstructured.Unstructured, namespace string) string {
	return o.GetKind() + "/" + o.GetName() + "/" + namespace
}

// say writes an event about a resource, or about its effect in one namespace, unless the last one said the same.
func (r *spireResources) say(o *unstructured.Unstructured, namespace, kind, reason, message string) {
	message = cut(identity.Printable(message))
	subject := subjectOfEvent(o, namespace)
	text := fmt.Sprint(o.GetUID(), o.GetGeneration(), message)
	if r.said[subject] == text {
		return
	}
	r.said[subject] = text
	var related runtime.Object // the recorder merges events that differ only in their message
	if namespace != "" {
		related = &corev1.ObjectReference{APIVersion: "v1", Kind: "Namespace", Name: namespace}
	}
	r.events.Eventf(o, related, kind, reason, "Reconcile", "%s", message)
	if kind == corev1.EventTypeWarning {
		r.cfg.Log.Warn("a SPIRE resource is applied only in part",
			"kind", o.GetKind(), "name", o.GetName(), "reason", message)
	}
}
