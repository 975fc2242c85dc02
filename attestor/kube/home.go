package kube

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"countersign.io/countersign/identity"
)

const (
	// MemberAudience is the audience of the token by which a pod asks to become a member. No other token will do.
	MemberAudience = "countersign-member"
	// BundleConfigMap is the ConfigMap with the trust domain's bundle, in the members' namespace.
	BundleConfigMap = "countersign-bundle"
	// BundlePEM and BundleJSON are its keys: the X.509 authorities as PEM, and the bundle in the SPIFFE format.
	BundlePEM, BundleJSON = "bundle.pem", "bundle.json"
	// WorkloadsPEM and WorkloadsJSON are the same with SPIRE's keys. They exist from the start of a migration on.
	WorkloadsPEM, WorkloadsJSON = "workloads.pem", "workloads.json"
	// trustDomainAnnotation names the bundle's trust domain, which neither format carries.
	trustDomainAnnotation = "countersign.io/trust-domain"

	homeTimeout = 10 * time.Second
)

// HomeConfig is what a Home needs. OwnToken is needed by VerifyMember alone.
type HomeConfig struct {
	Cluster     string // the name of the kube cluster, for messages and Claims
	Kubeconfig  string // in-cluster, or a path
	Namespace   string // of the members
	StatefulSet string // the members' StatefulSet; empty: pods do not become members
	// OwnToken reads this member's own join token, which names its service account.
	OwnToken       func() ([]byte, error)
	RequestTimeout time.Duration // per request to the API server; 0: 10 s
	Now            func() time.Time
}

// Home is the kube cluster that a member lives in: its API server, and the ConfigMap and the pods of the members'
// namespace. The user of its kubeconfig needs, in that namespace, get on the pods, the StatefulSet and the ConfigMap
// countersign-bundle, and create on ConfigMaps; and in the cluster create on tokenreviews.authentication.k8s.io
// (ClusterRole system:auth-delegator) and ClusterRole system:service-account-issuer-discovery.
type Home struct {
	cfg HomeConfig
	api *apiServer
}

// NewHome checks the configuration. It makes no request.
func NewHome(cfg HomeConfig) (*Home, error) {
	cfg.RequestTimeout = cmp.Or(cfg.RequestTimeout, homeTimeout)
	if cfg.Cluster == "" || cfg.Kubeconfig == "" || cfg.Now == nil ||
		cfg.StatefulSet != "" && (cfg.Namespace == "" || cfg.OwnToken == nil) {
		return nil, fmt.Errorf("%w: kube.HomeConfig needs Cluster, Kubeconfig and Now. If StatefulSet is set, it "+
			"also needs Namespace and OwnToken. This is a bug in the calling program", identity.ErrInvalid)
	}
	c := Config{Now: cfg.Now, RequestTimeout: cfg.RequestTimeout, RetryInterval: time.Second, MaxTombstones: 1}
	return &Home{cfg: cfg, api: newAPIServer(c, cfg.Cluster, cfg.Kubeconfig)}, nil
}

// Ordinal returns a pod's ordinal in the StatefulSet, or false if the name is not that of one of its pods.
func Ordinal(statefulSet, pod string) (int, bool) {
	digits, ok := strings.CutPrefix(pod, statefulSet+"-")
	if statefulSet == "" || !ok || !ordinalForm.MatchString(digits) {
		return 0, false
	}
	n, err := strconv.Atoi(digits)
	return n, err == nil
}

var ordinalForm = regexp.MustCompile(`^(0|[1-9][0-9]{0,3})$`)

// VerifyMember checks that the token belongs to the named pod, that the pod has the members' StatefulSet, namespace and
// service account, and that it exists now. It asks the API server each time, because a copied or cached key proves
// nothing here.
//
// Errors wrap identity.ErrInvalid for a malformed token, ErrUnauthenticated for a token that proves nothing, ErrDenied
// for another pod's token, ErrPrecondition if this member is not configured to verify it, and ErrUnavailable if the API
// server does not answer.
func (h *Home) VerifyMember(ctx context.Context, raw []byte, name string) (*Claims, error) {
	if h.cfg.StatefulSet == "" {
		return nil, fmt.Errorf("%w: this member is not configured to let new members join with a service account "+
			"token. Set kubernetes.stateful_set on all members, or create a join token: `countersign token create "+
			"--server`", identity.ErrPrecondition)
	}
	t, err := parseToken(raw)
	if err != nil {
		return nil, err
	}
	if err := t.claims.checkTimes(h.cfg.Now()); err != nil {
		return nil, err
	}
	// The token must have no other audience, because any other recipient could replay it here.
	if !slices.Equal(t.claims.Audience, []string{MemberAudience}) {
		return nil, refused(badAudience,
			"the token is for audience %s, but its only audience must be %q. Set that audience on the "+
				"serviceAccountToken volume that members use to join",
			short(strings.Join(t.claims.Audience, " ")), MemberAudience)
	}
	own, err := h.own()
	if err != nil {
		return nil, err
	}
	c := &cluster{KubeCluster: identity.KubeCluster{Name: h.cfg.Cluster, Audience: MemberAudience}, api: h.api}
	if err := c.review(ctx, t); err != nil {
		return nil, err
	}
	claims := t.claims.proven(h.cfg.Cluster)
	switch _, ofSet := Ordinal(h.cfg.StatefulSet, claims.PodName); {
	case claims.Namespace != h.cfg.Namespace || claims.Namespace != own.Namespace:
		return nil, fmt.Errorf("%w: pod %s/%s is not in the members' namespace %s",
			identity.ErrDenied, claims.Namespace, claims.PodName, h.cfg.Namespace)
	case claims.ServiceAccount != own.ServiceAccount.Name:
		return nil, fmt.Errorf("%w: pod %s/%s runs as service account %s, but members must run as %s",
			identity.ErrDenied, claims.Namespace, claims.PodName, claims.ServiceAccount, own.ServiceAccount.Name)
	case !ofSet:
		return nil, fmt.Errorf("%w: pod %s/%s does not belong to StatefulSet %s",
			identity.ErrDenied, claims.Namespace, claims.PodName, h.cfg.StatefulSet)
	case claims.PodName != name:
		return nil, fmt.Errorf("%w: pod %s/%s cannot join as member %s, because the member name must be the pod name",
			identity.ErrDenied, claims.Namespace, claims.PodName, short(name))
	}
	return claims, h.checkLive(ctx, claims)
}

// checkLive asks for the pod itself: TokenReview answers from a cache for some seconds.
func (h *Home) checkLive(ctx context.Context, claims *Claims) error {
	client, err := h.api.client()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, h.cfg.RequestTimeout)
	defer cancel()
	pod, err := h.api.getObject(ctx, client, "pods", claims.Namespace, claims.PodName)
	switch {
	case apierrors.IsNotFound(err):
		return errGone(claims)
	case err != nil:
		return h.api.failure(client, "asking for a pod", "get on pods", err, "")
	case string(pod.UID) != claims.PodUID:
		return errGone(claims)
	case pod.DeletionTimestamp != nil:
		return refused(podGone, "pod %s/%s (UID %s) of Kubernetes cluster %q is being deleted",
			claims.Namespace, claims.PodName, claims.PodUID, claims.Cluster)
	}
	return nil
}

type ownClaims struct {
	Namespace      string
	ServiceAccount ref
	Pod            ref
}

// own reads this member's claims from its own token. It trusts the file because only the kubelet can write it.
func (h *Home) own() (*ownClaims, error) {
	raw, err := h.cfg.OwnToken()
	if err != nil {
		return nil, fmt.Errorf(
			"%w: this member cannot read its service account token from kubernetes.join_token_path: %v",
			identity.ErrPrecondition, err)
	}
	defer clear(raw)
	t, err := parseToken(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: this member's service account token at kubernetes.join_token_path is invalid: %v",
			identity.ErrPrecondition, err)
	}
	k := &t.claims.Kubernetes
	return &ownClaims{Namespace: k.Namespace, ServiceAccount: k.ServiceAccount, Pod: *k.Pod}, nil
}

// CheckOwn returns an error if a local check shows that this member's token cannot admit it under that name.
func (h *Home) CheckOwn(name string) error {
	own, err := h.own()
	switch {
	case err != nil:
		return err
	case own.Namespace != h.cfg.Namespace:
		return fmt.Errorf("%w: kubernetes.namespace is %q, but this pod's token is for namespace %q. Correct or "+
			"remove kubernetes.namespace", identity.ErrPrecondition, h.cfg.Namespace, own.Namespace)
	case own.Pod.Name != name:
		return fmt.Errorf("%w: the setting \"name\" is %q, but this pod's token is for pod %q. Correct or remove the "+
			"setting",
			identity.ErrPrecondition, name, own.Pod.Name)
	}
	return nil
}

// Issuer asks the API server what its tokens' issuer is (OpenID Connect Discovery 1.0, section 4).
func (h *Home) Issuer(ctx context.Context) (string, error) {
	var doc struct {
		Issuer string `json:"issuer"`
	}
	if err := h.do(ctx, http.MethodGet, discoveryPath, nil, &doc, "asking for the issuer", discoveryRight); err != nil {
		return "", err
	}
	if doc.Issuer == "" || len(doc.Issuer) > 1<<10 {
		return "", fmt.Errorf(
			"%w: the API server of Kubernetes cluster %q did not report a token issuer. Register the cluster "+
				"manually with \"countersign kube add NAME\"",
			identity.ErrUnavailable, h.cfg.Cluster)
	}
	return doc.Issuer, nil
}

// Ordinals returns the ordinals [first, end) that the members' StatefulSet specifies. The error wraps
// identity.ErrNotFound if the StatefulSet is gone or being deleted.
func (h *Home) Ordinals(ctx context.Context) (first, end int, err error) {
	var set struct {
		metav1.ObjectMeta `json:"metadata"`
		Spec              struct {
			Replicas *int `json:"replicas"`
			Ordinals struct {
				Start int `json:"start"`
			} `json:"ordinals"`
		} `json:"spec"`
	}
	path := "/apis/apps/v1/namespaces/" + url.PathEscape(h.cfg.Namespace) + "/statefulsets/" +
		url.PathEscape(h.cfg.StatefulSet)
	if err := h.do(ctx, http.MethodGet, path, nil, &set, "reading StatefulSet "+h.cfg.StatefulSet,
		"get on statefulsets.apps in namespace "+h.cfg.Namespace); err != nil {
		return 0, 0, err
	}
	if set.DeletionTimestamp != nil {
		return 0, 0, fmt.Errorf("StatefulSet %s is being deleted: %w",
			h.cfg.StatefulSet, identity.ErrNotFound)
	}
	first, n := set.Spec.Ordinals.Start, 1
	if set.Spec.Replicas != nil {
		n = *set.Spec.Replicas
	}
	return first, first + n, nil
}

// PublishedBundle is what the ConfigMap holds.
type PublishedBundle struct {
	TrustDomain string // by its annotation; empty: it has none
	Data        map[string]string
}

// configMap is the part of a ConfigMap (v1) that is used.
type configMap struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`
	Data              map[string]string `json:"data,omitempty"`
}

// ConfigMapName says where the bundle is published, for messages.
func (h *Home) ConfigMapName() string { return h.cfg.Namespace + "/" + BundleConfigMap }

// Bundle reads the ConfigMap. The error wraps identity.ErrNotFound if there is none, and ErrUnavailable if the request
// fails.
func (h *Home) Bundle(ctx context.Context) (*PublishedBundle, error) {
	var out configMap
	err := h.do(ctx, http.MethodGet, h.configMaps()+"/"+BundleConfigMap, nil, &out,
		"reading ConfigMap "+h.ConfigMapName(), "get on configmaps in namespace "+h.cfg.Namespace)
	if err != nil {
		return nil, err
	}
	return &PublishedBundle{TrustDomain: out.Annotations[trustDomainAnnotation], Data: out.Data}, nil
}

// CreateBundle creates the ConfigMap. If one exists, it stays unchanged and the error wraps identity.ErrExists.
func (h *Home) CreateBundle(ctx context.Context, b PublishedBundle) error {
	in := &configMap{
		TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "ConfigMap"},
		ObjectMeta: metav1.ObjectMeta{
			Name: BundleConfigMap, Namespace: h.cfg.Namespace,
			Labels:      map[string]string{"app.kubernetes.io/managed-by": "countersign"},
			Annotations: map[string]string{trustDomainAnnotation: b.TrustDomain},
		},
		Data: b.Data,
	}
	return h.do(ctx, http.MethodPost, h.configMaps(), in, nil, "creating ConfigMap "+h.ConfigMapName(),
		"create on configmaps in namespace "+h.cfg.Namespace)
}

func (h *Home) configMaps() string {
	return "/api/v1/namespaces/" + url.PathEscape(h.cfg.Namespace) + "/configmaps"
}

// Namespaces lists the namespaces that a URL's query selects.
func (h *Home) Namespaces(ctx context.Context, query string) (list metav1.PartialObjectMetadataList, _ error) {
	err := h.do(ctx, http.MethodGet, "/api/v1/namespaces?"+query, nil, &list,
		"listing the namespaces", "list on namespaces")
	return list, err
}

// do sends one request to the API server.
func (h *Home) do(ctx context.Context, method, path string, in, out any, doing, right string) error {
	client, err := h.api.client()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, h.cfg.RequestTimeout)
	defer cancel()
	err = client.call(ctx, method, path, in, out)
	switch {
	case err == nil:
		return nil
	case apierrors.IsNotFound(err) && method == http.MethodGet:
		return fmt.Errorf("%s in Kubernetes cluster %q: %w", doing, h.cfg.Cluster, identity.ErrNotFound)
	case apierrors.IsAlreadyExists(err):
		return fmt.Errorf("%s in Kubernetes cluster %q: %w", doing, h.cfg.Cluster, identity.ErrExists)
	}
	return h.api.failure(client, doing, right, err, "")
}

// call sends and receives JSON. It returns a refusal by the API server as a StatusError.
func (c *apiClient) call(ctx context.Context, method, path string, in, out any) error {
	var body io.Reader
	if in != nil {
		raw, err := json.Marshal(in)
		if err != nil {
			return fmt.Errorf("encoding the request to the API server: %w", err)
		}
		body = bytes.NewReader(raw)
	}
	path, query, _ := strings.Cut(path, "?")
	target := c.host.JoinPath(path)
	target.RawQuery = query
	req, err := http.NewRequestWithContext(ctx, method, target.String(), body)
	if err != nil {
		return err
	}
	req.Header.Set("Accept", "application/json, application/jwk-set+json") // the second type is for the JWKS
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("User-Agent", userAgent)
	resp, err := c.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	raw, err := io.ReadAll(io.LimitReader(resp.Body, maxCallBytes+1))
	if err != nil {
		return fmt.Errorf("reading the answer: %w", err)
	}
	if len(raw) > maxCallBytes {
		return fmt.Errorf("the API server's response is larger than %d bytes", maxCallBytes)
	}
	if resp.StatusCode < 200 || resp.StatusCode >= 300 {
		var st metav1.Status
		if json.Unmarshal(raw, &st) == nil && st.Kind == "Status" && st.Status != metav1.StatusSuccess {
			return &apierrors.StatusError{ErrStatus: st}
		}
		return apierrors.NewGenericServerResponse(resp.StatusCode, strings.ToLower(method),
			schema.GroupResource{Resource: path}, "", "", 0, true)
	}
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(raw, out); err != nil {
		return errors.New("the API server's response is not the expected JSON")
	}
	return nil
}

// maxCallBytes bounds an answer: a ConfigMap has 1 MiB at the most.
const maxCallBytes = 4 << 20
