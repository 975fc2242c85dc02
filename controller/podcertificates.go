package controller

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	certsv1 "k8s.io/api/certificates/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/rest"
	toolscache "k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/events"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/cache"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/apiutil"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

// PodCertificateSigner issues the certificates that kubelets request for pods.
type PodCertificateSigner interface {
	// IssuePodCertificate must compare the request with its pod, decide by the entries, and write an audit record
	// before it signs. The error must be a *identity.PodCertificateDenial only if no later attempt can succeed. Its
	// text is shown to the pod's owner.
	IssuePodCertificate(context.Context, *identity.PodCertificateRequest) (identity.X509SVID, error)
}

const (
	// certificatesAtOnce is how many requests are worked on at a time.
	certificatesAtOnce = 16
	partCertificates   = "answering PodCertificateRequests"
)

// SignPodCertificates answers the PodCertificateRequests for identity.PodCertificateSigner until ctx ends, and then
// returns nil. It uses the newest version of that kind that the API server has. It returns an error when that version
// is no longer served, so that the caller starts it again. Of cfg it needs REST, Cluster and Log.
func SignPodCertificates(ctx context.Context, cfg Config, signer PodCertificateSigner) error {
	cfg.REST = rest.CopyConfig(cfg.REST)
	cfg.REST.QPS = -1 // as in Run
	kind, err := certificateRequestKind(cfg.REST)
	if err != nil {
		return err
	}
	running, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	r := &podCertificates{cfg: &cfg, kind: kind, signer: signer}
	mgr, err := newManager(ctx, &cfg, cache.Options{
		DefaultFieldSelector: fields.OneTermEqualSelector("spec.signerName", identity.PodCertificateSigner),
		DefaultTransform:     shrinkAnswered,
		DefaultWatchErrorHandler: func(ctx context.Context, from *toolscache.Reflector, err error) {
			if apierrors.IsNotFound(err) || apierrors.IsForbidden(err) {
				stop(fmt.Errorf("watching PodCertificateRequests of %s: %w", kind.GroupVersion(), err))
			}
			toolscache.DefaultWatchErrorHandler(ctx, from, err)
		},
	})
	if err != nil {
		return fmt.Errorf("%w: creating a client for Kubernetes cluster %q: %v",
			identity.ErrUnavailable, cfg.Cluster, err)
	}
	r.cache, r.client, r.events = mgr.GetCache(), mgr.GetClient(), mgr.GetEventRecorder("countersign")
	if err := checkSignerAccess(running, r.client); err != nil {
		return err
	}
	if err := ctrl.NewControllerManagedBy(mgr).Named("podcertificaterequest").For(r.blank()).
		WithOptions(options(certificatesAtOnce)).Complete(r); err != nil {
		return err
	}
	cfg.report("", nil)
	err = mgr.Start(running)
	if ctx.Err() != nil {
		return nil
	}
	return errors.Join(context.Cause(running), err)
}

func certificateRequestKind(cfg *rest.Config) (kind schema.GroupVersionKind, err error) {
	http, err := rest.HTTPClientFor(cfg)
	if err != nil {
		return kind, err
	}
	mapper, err := apiutil.NewDynamicRESTMapper(cfg, http)
	if err != nil {
		return kind, err
	}
	found, err := mapper.RESTMapping(schema.GroupKind{Group: certsv1.GroupName, Kind: "PodCertificateRequest"})
	switch {
	case meta.IsNoMatchError(err) || apierrors.IsNotFound(err):
		return kind, fmt.Errorf("%w: the API server does not serve PodCertificateRequests. They need Kubernetes 1.37 "+
			"or later, or 1.34 to 1.36 with a feature gate (docs/identities/pods.md)", identity.ErrPrecondition)
	case err != nil:
		return kind, fmt.Errorf("%w: asking the API server for its resource types: %v", identity.ErrUnavailable, err)
	}
	return found.GroupVersionKind, nil
}

// checkSignerAccess keeps the signer from issuing certificates that it cannot deliver.
func checkSignerAccess(ctx context.Context, c client.Client) error {
	const requests = "podcertificaterequests"
	lacking, err := lackingOf(ctx, c, []right{
		{verb: "list", group: certsv1.GroupName, resource: requests},
		{verb: "watch", group: certsv1.GroupName, resource: requests},
		{verb: "update", group: certsv1.GroupName, resource: requests + "/status"},
		{verb: "sign", group: certsv1.GroupName, resource: "signers", name: identity.PodCertificateSigner},
	})
	if len(lacking) > 0 {
		return fmt.Errorf("%w: the members' service account lacks these RBAC permissions: %s. Set the chart value "+
			"podCertificates to grant them", identity.ErrDenied, strings.Join(lacking, "; "))
	}
	return err
}

// answered reports whether a request was issued, denied or has failed. Its status is then immutable.
func answered(o *unstructured.Unstructured) bool {
	conditions, _, _ := unstructured.NestedFieldNoCopy(o.Object, "status", "conditions")
	list, _ := conditions.([]any)
	return len(list) > 0
}

// shrinkAnswered keeps little more than the name of an answered request, which stays for half an hour.
func shrinkAnswered(in any) (any, error) {
	if o, ok := in.(*unstructured.Unstructured); ok && answered(o) {
		delete(o.Object, "spec")
		o.Object["status"] = map[string]any{"conditions": []any{map[string]any{}}}
		o.SetManagedFields(nil)
		o.SetOwnerReferences(nil)
	}
	return in, nil
}

// podCertificates reconciles requests. They are unstructured, because the kind's versions differ only in requestSpec.
type podCertificates struct {
	cfg    *Config
	kind   schema.GroupVersionKind
	signer PodCertificateSigner
	cache  client.Reader
	client client.Client
	events events.EventRecorder
}

// requestSpec has the fields of all versions.
type requestSpec struct {
	certsv1.PodCertificateRequestSpec `json:",inline"`
	// PKIXPublicKey is what older kubelets send instead of a PKCS #10 request.
	PKIXPublicKey []byte `json:"pkixPublicKey"`
}

func (r *podCertificates) blank() *unstructured.Unstructured {
	o := &unstructured.Unstructured{}
	o.SetGroupVersionKind(r.kind)
	return o
}

// Reconcile implements reconcile.Reconciler.
//
// After a denial the kubelet never asks again for that pod, not even to renew. So a request that is refused for a
// reason that may pass, such as a missing entry, stays pending and is retried. An event on the pod says why.
func (r *podCertificates) Reconcile(ctx context.Context, req ctrl.Request) (ctrl.Result, error) {
	o := r.blank()
	if err := r.cache.Get(ctx, req.NamespacedName, o); err != nil || answered(o) {
		return ctrl.Result{}, ignoreNotFound(err)
	}
	var spec requestSpec
	raw, _ := o.Object["spec"].(map[string]any)
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(raw, &spec); err != nil {
		return ctrl.Result{}, fmt.Errorf("reading the request: %w", err)
	}
	if spec.SignerName != identity.PodCertificateSigner {
		return ctrl.Result{}, nil
	}
	var status certsv1.PodCertificateRequestStatus
	svid, err := r.signer.IssuePodCertificate(ctx, spec.request(r.cfg.Cluster, o))
	if denial, ok := errors.AsType[*identity.PodCertificateDenial](err); ok {
		status.Conditions = finalCondition(certsv1.PodCertificateRequestConditionTypeDenied, denial.Reason, err.Error())
	} else if err != nil {
		pod := &corev1.Pod{
			ObjectMeta: metav1.ObjectMeta{Namespace: o.GetNamespace(), Name: spec.PodName, UID: spec.PodUID},
		}
		r.events.Eventf(pod, nil, corev1.EventTypeWarning, "CertificatePending", "Sign", "%s", cut(err.Error()))
		return ctrl.Result{}, err
	} else {
		status = issuedStatus(svid)
	}
	if o.Object["status"], err = runtime.DefaultUnstructuredConverter.ToUnstructured(&status); err != nil {
		return ctrl.Result{}, fmt.Errorf("encoding the answer: %w", err)
	}
	// If this fails or the member stops here, the next attempt signs and records another certificate for the same key.
	err = ignoreNotFound(r.client.Status().Update(ctx, o))
	if ctx.Err() == nil && !apierrors.IsConflict(err) {
		r.cfg.report(partCertificates, err)
	}
	return ctrl.Result{}, err
}

// request takes only the key from the PKCS #10 request. The API server has verified the proof of possession.
func (s *requestSpec) request(cluster string, o client.Object) *identity.PodCertificateRequest {
	out := &identity.PodCertificateRequest{
		Cluster: cluster, Namespace: o.GetNamespace(), Name: o.GetName(),
		PodName: s.PodName, PodUID: string(s.PodUID), ServiceAccount: s.ServiceAccountName,
		NodeName: string(s.NodeName), PublicKey: s.PKIXPublicKey, MaxLife: 24 * time.Hour,
		Annotations: s.UnverifiedUserAnnotations,
	}
	if s.MaxExpirationSeconds != nil {
		out.MaxLife = time.Duration(*s.MaxExpirationSeconds) * time.Second
	}
	if len(s.StubPKCS10Request) > 0 {
		out.PublicKey = nil // the signer denies and records a request without a key
		if csr, err := x509.ParseCertificateRequest(s.StubPKCS10Request); err == nil {
			out.PublicKey = csr.RawSubjectPublicKeyInfo
		}
	}
	return out
}

// issuedStatus has the kubelet renew at half-life, as an agent does.
func issuedStatus(svid identity.X509SVID) certsv1.PodCertificateRequestStatus {
	return certsv1.PodCertificateRequestStatus{
		Conditions:       finalCondition(certsv1.PodCertificateRequestConditionTypeIssued, "Issued", svid.ID.String()),
		CertificateChain: string(certfile.PEM(svid.Chain)),
		NotBefore:        &metav1.Time{Time: svid.NotBefore},
		BeginRefreshAt:   &metav1.Time{Time: svid.NotBefore.Add(svid.NotAfter.Sub(svid.NotBefore) / 2)},
		NotAfter:         &metav1.Time{Time: svid.NotAfter},
	}
}

func finalCondition(kind, reason, message string) []metav1.Condition {
	return []metav1.Condition{{
		Type: kind, Status: metav1.ConditionTrue, Reason: reason, Message: cut(message),
		LastTransitionTime: metav1.Now(),
	}}
}
