package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// identities turns WorkloadIdentities into entries: one for each combination of label values, however many pods there
// are. Its only requests per resource change that resource's entries, or look up a service that one of its DNS names
// could denote.
type identities struct {
	entryWriter
	reader  client.Reader // for services, which are not cached
	kube    *cached[[]*adminv1.KubeCluster]
	partner *cached[[]*adminv1.FederationRelationship]
	claims  *claims
	census  *census
	shapes  *shapes // the last result of kubeChanged, which owns it
}

// newIdentities returns the maker of WorkloadIdentities. It calls enqueue with the name of each resource that needs
// reconciling. keep is how long the member's state is cached if no change is reported.
func newIdentities(cfg *Config, api client.WithWatch, kube *cached[[]*adminv1.KubeCluster],
	partners *cached[[]*adminv1.FederationRelationship], keep time.Duration, enqueue func(name string)) *identities {
	r := &identities{
		entryWriter: entryWriter{cfg: cfg}, reader: api, kube: kube, partner: partners, claims: newClaims(),
	}
	r.entries = newMirror(cfg.Admin, keep, r.ours, func(e *identity.Entry) {
		if name, ok := strings.CutPrefix(e.ManagedBy, r.owner("")); ok {
			enqueue(name)
			return
		}
		for _, name := range r.claims.concerned(e.SPIFFEID) {
			enqueue(name)
		}
	})
	r.census = newCensus(api, r.claims, cfg.Log, cfg.Resync, enqueue)
	return r
}

func (r *identities) owner(name string) string {
	return "workloadidentity/" + r.cfg.Cluster + "/" + name
}

// ours reports whether an entry is some WorkloadIdentity's of this cluster.
func (r *identities) ours(owner string) bool { return strings.HasPrefix(owner, r.owner("")) }

func (r *identities) end(ctx context.Context, name string) error {
	if err := r.entries.fresh(ctx); err != nil {
		return err
	}
	r.census.forget(name)
	return r.syncEntries(ctx, r.owner(name), nil)
}

// resyncAfter is short if the resource depends on something that no event reports: a new service that matches a DNS
// name, or the fetch of a bundle.
func (r *identities) resyncAfter(w *v1alpha1.WorkloadIdentity) time.Duration {
	if len(w.Spec.FederatesWith) > 0 &&
		(r.cfg.Watch == nil || meta.FindStatusCondition(w.Status.Conditions, conditionPartners) != nil) {
		return r.cfg.Resync
	}
	for _, n := range w.Spec.DNSNames {
		if unless, err := r.shortName(n, pinnedBy(w)); err == nil && unless.namespace != "" {
			return r.cfg.Resync
		}
	}
	return longResync
}

func (r *identities) put(ctx context.Context, w *v1alpha1.WorkloadIdentity) (string, error) {
	if err := r.entries.fresh(ctx); err != nil {
		return "", sharedError(err)
	}
	all, err := r.kube.get(ctx)
	if err != nil {
		return "", sharedError(err)
	}
	kube, err := shapesOf(r.cfg.Cluster, all)
	if err != nil {
		return "", err
	}
	want, left, err := r.entriesOf(ctx, w, kube)
	switch reason, _ := outcome(err); {
	case err == nil:
		setNamesCondition(w, left)
		err = r.syncEntries(ctx, r.owner(w.Name), want)
	case reason == reasonRefused || reason == reasonConflict: // remove the entries that it was allowed earlier
		setNamesCondition(w, nil)
		err = errors.Join(err, r.syncEntries(ctx, r.owner(w.Name), nil))
	}
	w.Status.Entries = nil
	for _, e := range r.entries.of(r.owner(w.Name)) {
		w.Status.Entries = append(w.Status.Entries, e.ID)
	}
	if err != nil {
		r.census.forget(w.Name)
		w.Status.PodsMatched = 0
	} else if n, known, cerr := r.census.count(w.Name, selectionOf(w)); cerr != nil {
		err, w.Status.PodsMatched = cerr, 0
	} else if known {
		w.Status.PodsMatched = n
	}
	good := fmt.Sprintf("matching pods get %s (%s)",
		w.Spec.SPIFFEIDTemplate, prose.Count(len(w.Status.Entries), "entry", "entries"))
	good += besideDefault(w, kube.usual)
	if left != nil {
		good += ", without some of the DNS names (see condition " + conditionNames + ")"
	}
	if r.setSubjectCondition(w) {
		good += ", without the common name or some IP addresses (see condition " + conditionSubject + ")"
	}
	if r.setPartnersCondition(ctx, w) {
		good += ", without the bundles of some trust domains (see condition " + conditionPartners + ")"
	}
	return good, err
}

// besideDefault says what becomes of the default ID, by which others may know the pods.
func besideDefault(w *v1alpha1.WorkloadIdentity, usual string) string {
	switch {
	case usual == "" || strings.HasSuffix(w.Spec.SPIFFEIDTemplate, usual):
		return ""
	case w.Spec.KeepDefaultID == "First":
		return ", after their default ID"
	case w.Spec.KeepDefaultID == "Last":
		return ", before their default ID"
	}
	return ", in place of their default ID"
}

// setPartnersCondition sets a condition that lists the trust domains without a bundle, and reports whether there are
// any. If the federations cannot be read, it leaves the condition unchanged, because the pods have their identity in
// any case.
func (r *identities) setPartnersCondition(ctx context.Context, w *v1alpha1.WorkloadIdentity) bool {
	var lacking []string
	if len(w.Spec.FederatesWith) > 0 {
		all, err := r.partner.get(ctx)
		if err != nil {
			return meta.FindStatusCondition(w.Status.Conditions, conditionPartners) != nil
		}
		for _, td := range w.Spec.FederatesWith {
			i := slices.IndexFunc(all, func(f *adminv1.FederationRelationship) bool { return f.TrustDomain == td })
			switch {
			case i < 0:
				lacking = append(lacking,
					"there is no federation with "+td+" (create a FederatedTrustDomain for it, or correct the "+
						"name)")
			case !hasBundle(all[i]):
				lacking = append(lacking, "the bundle of "+td+" was never fetched (see \"countersign federation "+
					"show "+td+"\")")
			}
		}
	}
	if len(lacking) == 0 {
		meta.RemoveStatusCondition(&w.Status.Conditions, conditionPartners)
		return false
	}
	meta.SetStatusCondition(&w.Status.Conditions, metav1.Condition{
		Type: conditionPartners, Status: metav1.ConditionFalse, Reason: reasonUnknown,
		Message: cut(strings.Join(lacking, "; ")), ObservedGeneration: w.Generation,
	})
	return true
}

// setNamesCondition sets a condition that says which DNS names are left out and why. It removes the condition if none
// is.
func setNamesCondition(w *v1alpha1.WorkloadIdentity, left error) {
	if left == nil {
		meta.RemoveStatusCondition(&w.Status.Conditions, conditionNames)
		return
	}
	meta.SetStatusCondition(&w.Status.Conditions, metav1.Condition{
		Type: conditionNames, Status: metav1.ConditionFalse, Reason: reasonRefused, Message: cut(left.Error()),
		ObservedGeneration: w.Generation,
	})
}

// entriesOf validates a resource and returns its entries. left says why some DNS names are left out. It calls no
// member, so a refusal is the resource's own fault.
func (r *identities) entriesOf(ctx context.Context, w *v1alpha1.WorkloadIdentity,
	kube shapes) (out []*adminv1.Entry, left, err error) {
	pods, err := terms(identity.SelectorPodLabel, identity.SelectorPodLabelKey, w.Spec.PodSelector)
	if err != nil {
		return nil, nil, fmt.Errorf("podSelector: %w", err)
	}
	namespaces, err := terms(identity.SelectorNSLabel, identity.SelectorNSLabelKey, w.Spec.NamespaceSelector)
	if err != nil {
		return nil, nil, fmt.Errorf("namespaceSelector: %w", err)
	}
	all := append(namespaces, pods...)
	sets, err := selectorSets(r.cfg.Cluster, all)
	if err != nil {
		return nil, nil, err
	}
	if !kube.sees && slices.ContainsFunc(sets, asksLabels) {
		return nil, nil, fmt.Errorf("%w: the members cannot read the labels of pods, because Kubernetes cluster %s "+
			"is registered without --kubeconfig. Repeat \"countersign kube add NAME\" with --replace --kubeconfig, or "+
			"select only by the namespace label %s",
			identity.ErrPrecondition, r.cfg.Cluster, nameLabel)
	}
	pinned := pinnedTo(all)
	if err := checkShape(w.Spec.SPIFFEIDTemplate, r.cfg.Cluster, pinned, kube.own, kube.others); err != nil {
		return nil, nil, err
	}
	names, left, err := r.names(ctx, w.Spec.DNSNames, pinned)
	if err != nil {
		return nil, nil, err
	}
	commonName, addresses, _ := r.subjectOf(w) // put reports what is left out
	for _, set := range sets {
		e := &adminv1.Entry{
			Selectors: api.SelectorsToWire(set), SpiffeId: w.Spec.SPIFFEIDTemplate, DnsNames: w.Spec.DNSNames,
			Hint:          w.Spec.Hint,
			FederatesWith: w.Spec.FederatesWith, ManagedBy: r.owner(w.Name),
			KeepDefault: strings.ToLower(w.Spec.KeepDefaultID),
			CommonName:  commonName, IpAddresses: addresses,
			AllowChosenNames: commonName != "" || len(addresses) > 0, // by the operator's list
		}
		if d := w.Spec.X509TTL; d != nil {
			e.X509Ttl = durationpb.New(d.Duration)
		}
		if d := w.Spec.JWTTTL; d != nil {
			e.JwtTtl = durationpb.New(d.Duration)
		}
		entry, err := api.EntryFromWire(e)
		if err != nil {
			return nil, nil, err
		}
		if err := identity.CheckEntry(r.cfg.TrustDomain, entry); err != nil {
			return nil, nil, err
		}
		e.DnsNames = names
		out = append(out, e)
	}
	return out, left, r.conflict(w, kube.own)
}

// asksLabels reports whether the selectors need the labels of a pod or a namespace.
func asksLabels(set []identity.Selector) bool {
	return slices.ContainsFunc(set, func(s identity.Selector) bool {
		return slices.Contains([]string{
			identity.SelectorPodLabel, identity.SelectorPodLabelKey, identity.SelectorNSLabel,
			identity.SelectorNSLabelKey,
		}, s.Name())
	})
}

// shapes holds the default ID templates of this kube cluster and of the others. usual is this cluster's current one.
// sees says whether the members can watch its pods.
type shapes struct {
	own, others []string
	usual       string
	sees        bool
}

func shapesOf(cluster string, all []*adminv1.KubeCluster) (shapes, error) {
	out := shapes{own: []string{identity.DefaultKubeID}}
	known := false
	for _, k := range all {
		if k.Name == cluster {
			known, out.usual, out.sees = true, k.DefaultId, k.Kubeconfig != ""
		}
	}
	for _, k := range all {
		switch {
		case k.DefaultId == "":
		case k.Name == cluster:
			out.own = append(out.own, k.DefaultId)
		case k.DefaultId != out.usual: // the rules for our own template cover a cluster that shares it
			out.others = append(out.others, inCluster(k.DefaultId, k.Name))
		}
	}
	if !known {
		return shapes{}, fmt.Errorf(
			"%w: this resource's Kubernetes cluster %s is not registered. Register it with \"countersign kube "+
				"add NAME\"",
			identity.ErrPrecondition, cluster)
	}
	return out, nil
}

// kubeChanged reads the kube clusters and reports whether they changed in a way that affects which resources are
// refused. If the read fails it reports no change, and each resource that needs the clusters reports the error itself.
func (r *identities) kubeChanged(ctx context.Context) bool {
	r.kube.forget()
	all, err := r.kube.get(ctx)
	if err != nil {
		return false
	}
	now, err := shapesOf(r.cfg.Cluster, all)
	before := r.shapes
	if r.shapes = &now; err != nil {
		r.shapes = nil
	}
	return before == nil || !reflect.DeepEqual(before, r.shapes)
}

// cameLater reports whether an old entry was changed after the resource had got its entries. That counts as a newer
// entry, or the admin of one scope could end the identities that a resource gives to all other teams.
func (r *identities) cameLater(e *identity.Entry, w *v1alpha1.WorkloadIdentity) bool {
	return e.CreatedAt.Before(w.CreationTimestamp.Add(-time.Second)) &&
		slices.ContainsFunc(r.entries.of(r.owner(w.Name)), func(own *identity.Entry) bool {
			return own.SPIFFEID == w.Spec.SPIFFEIDTemplate && own.Revision < e.Revision
		})
}

// conflict refuses an ID that an older resource, or an entry that we do not manage, could also yield. An ID that names
// its namespace and service account cannot belong to another workload, whichever entry grants it.
func (r *identities) conflict(w *v1alpha1.WorkloadIdentity, own []string) error {
	template := inCluster(w.Spec.SPIFFEIDTemplate, r.cfg.Cluster)
	path := pathOf(template)
	harmless := slices.ContainsFunc(own, func(shape string) bool {
		s := pathOf("spiffe://x" + inCluster(shape, r.cfg.Cluster))
		return ownOnly(s) && len(path) == len(s) && slices.Equal(path, s)
	})
	for _, e := range r.entries.overlapping(template) {
		powerful := e.Power() != "" || e.Downstream
		if !overlap(pinnedTemplate(e, ""), template) || (!powerful && r.cameLater(e, w)) {
			continue
		}
		// a resource's time has whole seconds
		if powerful || !harmless && !e.CreatedAt.After(w.CreationTimestamp.Time.Add(time.Second)) {
			who := "created by an admin"
			if e.ManagedBy != "" {
				who = "managed by " + e.ManagedBy
			}
			if !powerful && !e.CreatedAt.Before(w.CreationTimestamp.Time) {
				who += ", and treated as older because both were created in the same second"
			}
			return fmt.Errorf("%w: registration entry %s (%s) can already give %s to other workloads. Choose another "+
				"ID, or delete that entry",
				errConflict, e.ID, who, e.SPIFFEID)
		}
	}
	if harmless {
		return nil
	}
	if o := r.claims.first(w); o != nil {
		why := "which is older"
		if o.created.Equal(&w.CreationTimestamp) {
			why = "which was created in the same second and whose name sorts first"
		}
		return fmt.Errorf("%w: WorkloadIdentity %s, %s, already claims %s. Choose another ID, or delete that resource",
			errConflict, o.name, why, o.template)
	}
	return nil
}

// syncEntries brings an owner's entries to the desired state. It leaves an entry that is already correct unchanged.
func (r *identities) syncEntries(ctx context.Context, owner string, want []*adminv1.Entry) error {
	defer r.entries.holdChanges(owner)()
	writes, surplus := pairEntries(r.entries.of(owner), want)

	var errs []error
	refusal := r.tryAll(ctx, writes)
	for i := 0; refusal == nil && i < len(writes); i++ {
		write := r.update
		if writes[i].Id == "" {
			write = r.create
		}
		if err := write(ctx, writes[i]); isSideEffect(err) {
			refusal = err
		} else {
			errs = append(errs, err)
		}
	}

	switch {
	case isSideEffect(refusal):
		// A withdrawal that fails is retried sooner than a refusal, so its error must not be hidden.
		return cmp.Or(r.withdraw(ctx, r.entries.of(owner), want), refusal)
	case refusal != nil:
		return refusal
	}
	for _, e := range surplus {
		errs = append(errs, r.retire(ctx, e))
	}
	return errors.Join(errs...)
}

// pairEntries gives the wanted entries the IDs of the stored ones that they replace. It returns those that must be
// written, and the stored ones that must go.
func pairEntries(have []*identity.Entry, want []*adminv1.Entry) (writes []*adminv1.Entry, surplus []*identity.Entry) {
	pair := func(fits func(stored, wanted []string) bool) {
		for _, e := range want {
			if e.Id != "" {
				continue
			}
			i := slices.IndexFunc(have, func(h *identity.Entry) bool {
				return fits(api.SelectorsToWire(podSelectors(h)), e.Selectors)
			})
			if i < 0 {
				continue
			}
			old := api.EntryToWire(have[i])
			e.Id = old.Id
			have = slices.Delete(have, i, i+1)
			if !same(old, e) {
				writes = append(writes, e)
			}
		}
	}

	// An entry with other selectors is reused, so that a pod that matches both sees no gap. Each must become its own
	// narrower or wider form, or its pods would lack the ID until another entry is written.
	pair(slices.Equal)
	pair(isNested)
	pair(func(_, _ []string) bool { return true })
	for _, e := range want {
		if e.Id == "" {
			writes = append(writes, e)
		}
	}
	return writes, have
}

// isNested reports whether one list of selectors includes the other.
func isNested(a, b []string) bool { return len(inBoth(a, b)) == min(len(a), len(b)) }

// same compares all the fields of an entry that a resource determines.
func same(have, want *adminv1.Entry) bool {
	h := proto.Clone(have).(*adminv1.Entry)
	h.Revision, h.CreatedAt, h.Warnings = want.Revision, want.CreatedAt, want.Warnings
	return proto.Equal(h, want)
}

// names returns the DNS names that the pods may have, and why the others are left out. The pods still get their
// identity. But a name that is foreign by its text alone, whatever the cluster contains, makes it refuse the whole
// resource.
func (r *identities) names(ctx context.Context, all []string, pinned string) (good []string, left, err error) {
	for _, n := range all {
		unless, wrong := r.shortName(n, pinned)
		if wrong == nil {
			there, err := r.serviceExists(ctx, unless)
			if err != nil {
				return nil, nil, fmt.Errorf("%w: cannot check whether DNS name %q belongs to a Service in another "+
					"namespace: %v",
					identity.ErrUnavailable, n, err)
			}
			if there {
				wrong = errForeignName(n)
			}
		}
		if wrong != nil && writtenForeign(n, pinned) {
			return nil, nil, wrong
		}
		if wrong != nil {
			left = errors.Join(left, wrong)
			continue
		}
		good = append(good, n)
	}
	return good, left, nil
}

func (r *identities) shortName(name, pinned string) (shortName, error) {
	return checkDNS(inCluster(name, r.cfg.Cluster), pinned)
}

// pinnedBy is the one namespace that a resource's selector allows; empty: it allows several, or is refused.
func pinnedBy(w *v1alpha1.WorkloadIdentity) string {
	all, err := terms(identity.SelectorNSLabel, identity.SelectorNSLabelKey, w.Spec.NamespaceSelector)
	if err != nil {
		return ""
	}
	return pinnedTo(all)
}

// serviceExists reports whether the namespace exists, and the service in it if one is named. Without the permission to
// read services, it assumes that the service exists.
func (r *identities) serviceExists(ctx context.Context, n shortName) (there bool, err error) {
	if n.namespace == "" {
		return false, nil
	}
	if there, err = r.census.hasNamespace(ctx, n.namespace); err != nil || !there || n.service == "" {
		return there, err
	}
	service := &metav1.PartialObjectMetadata{}
	service.SetGroupVersionKind(corev1.SchemeGroupVersion.WithKind("Service"))
	switch err := r.reader.Get(ctx, client.ObjectKey{Namespace: n.namespace, Name: n.service}, service); {
	case apierrors.IsNotFound(err):
		return false, nil
	case apierrors.IsForbidden(err):
		return true, nil
	default:
		return err == nil, err
	}
}
