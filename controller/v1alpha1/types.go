// Package v1alpha1 holds the custom resources of group countersign.io as Go types. The CustomResourceDefinitions in
// deploy/chart/crds document and constrain the fields, and the API server enforces them.
package v1alpha1

import (
	"encoding/json"
	"fmt"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// Group is the API group, Version the version of it.
const (
	Group   = "countersign.io"
	Version = "v1alpha1"
)

// AddToScheme makes the types known to a client.
func AddToScheme(s *runtime.Scheme) {
	gv := schema.GroupVersion{Group: Group, Version: Version}
	s.AddKnownTypes(gv, &WorkloadIdentity{}, &WorkloadIdentityList{}, &FederatedTrustDomain{},
		&FederatedTrustDomainList{}, &KubeCluster{}, &KubeClusterList{}, &Intention{}, &IntentionList{},
		&SecretSync{}, &SecretSyncList{})
	metav1.AddToGroupVersion(s, gv)
}

// Status is what the statuses have in common.
type Status struct {
	ObservedGeneration int64              `json:"observedGeneration,omitempty"`
	LastError          string             `json:"lastError,omitempty"`
	Conditions         []metav1.Condition `json:"conditions,omitempty"`
}

// WorkloadIdentity says which pods get which SPIFFE ID.
type WorkloadIdentity struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec   WorkloadIdentitySpec   `json:"spec"`
	Status WorkloadIdentityStatus `json:"status,omitzero"`
}

// WorkloadIdentitySpec is the desired state.
type WorkloadIdentitySpec struct {
	PodSelector       *metav1.LabelSelector `json:"podSelector,omitempty"`
	NamespaceSelector *metav1.LabelSelector `json:"namespaceSelector,omitempty"`
	SPIFFEIDTemplate  string                `json:"spiffeIDTemplate"`
	KeepDefaultID     string                `json:"keepDefaultID,omitempty"`
	X509TTL           *metav1.Duration      `json:"x509TTL,omitempty"`
	JWTTTL            *metav1.Duration      `json:"jwtTTL,omitempty"`
	DNSNames          []string              `json:"dnsNames,omitempty"`
	CommonName        string                `json:"commonName,omitempty"`
	IPAddresses       []string              `json:"ipAddresses,omitempty"`
	FederatesWith     []string              `json:"federatesWith,omitempty"`
	Hint              string                `json:"hint,omitempty"`
}

// WorkloadIdentityStatus is the observed state.
type WorkloadIdentityStatus struct {
	Status      `json:",inline"`
	PodsMatched int64    `json:"podsMatched"`
	Entries     []string `json:"entries,omitempty"`
}

// WorkloadIdentityList is a list.
type WorkloadIdentityList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`

	Items []WorkloadIdentity `json:"items"`
}

// FederatedTrustDomain is another trust domain whose identities are verified here.
type FederatedTrustDomain struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec   FederatedTrustDomainSpec   `json:"spec"`
	Status FederatedTrustDomainStatus `json:"status,omitzero"`
}

// FederatedTrustDomainSpec is the desired state.
type FederatedTrustDomainSpec struct {
	TrustDomain       string `json:"trustDomain"`
	BundleEndpointURL string `json:"bundleEndpointURL"`
	Profile           string `json:"profile"`
	EndpointSPIFFEID  string `json:"endpointSPIFFEID,omitempty"`
	InitialBundle     string `json:"initialBundle,omitempty"`
}

// FederatedTrustDomainStatus is the observed state.
type FederatedTrustDomainStatus struct {
	Status       `json:",inline"`
	Sequence     int64        `json:"sequence,omitempty"`
	LastRefresh  *metav1.Time `json:"lastRefresh,omitempty"`
	PinnedBundle string       `json:"pinnedBundle,omitempty"`
}

// FederatedTrustDomainList is a list.
type FederatedTrustDomainList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`

	Items []FederatedTrustDomain `json:"items"`
}

// KubeCluster is another kube cluster whose pods have identities here.
type KubeCluster struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec   KubeClusterSpec `json:"spec"`
	Status Status          `json:"status,omitzero"`
}

// KubeClusterSpec is the desired state.
type KubeClusterSpec struct {
	Issuer        string   `json:"issuer"`
	OtherIssuers  []string `json:"otherIssuers,omitempty"`
	Audience      string   `json:"audience"`
	JWKS          string   `json:"jwks,omitempty"`
	JWKSURL       string   `json:"jwksURL,omitempty"`
	CAPEM         string   `json:"caPEM,omitempty"`
	Kubeconfig    string   `json:"kubeconfig,omitempty"`
	TokenReview   bool     `json:"tokenReview,omitempty"`
	AgentAccounts []string `json:"agentAccounts,omitempty"`
	DefaultID     string   `json:"defaultID,omitempty"`
	NoDefaultID   bool     `json:"noDefaultID,omitempty"`
}

// KubeClusterList is a list.
type KubeClusterList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`

	Items []KubeCluster `json:"items"`
}

// clone copies by way of JSON: there are few of the other objects, and all of them came from JSON.
func clone[T any](in *T) *T {
	raw, err := json.Marshal(in)
	out := new(T)
	if err == nil {
		err = json.Unmarshal(raw, out)
	}
	if err != nil {
		panic(fmt.Sprintf("copying a %T: %v", in, err)) // unreachable: JSON can represent every field
	}
	return out
}

// DeepCopyObject implements runtime.Object. There may be ten thousand of these, and each is copied several times when
// it changes.
func (in *WorkloadIdentity) DeepCopyObject() runtime.Object {
	out := *in
	in.ObjectMeta.DeepCopyInto(&out.ObjectMeta)
	s := &out.Spec
	s.PodSelector, s.NamespaceSelector = s.PodSelector.DeepCopy(), s.NamespaceSelector.DeepCopy()
	s.X509TTL, s.JWTTTL = copied(s.X509TTL), copied(s.JWTTTL)
	s.DNSNames, s.FederatesWith = slices.Clone(s.DNSNames), slices.Clone(s.FederatesWith)
	s.IPAddresses = slices.Clone(s.IPAddresses)
	out.Status.Conditions, out.Status.Entries = slices.Clone(in.Status.Conditions), slices.Clone(in.Status.Entries)
	return &out
}

func copied[T any](in *T) *T {
	if in == nil {
		return nil
	}
	out := *in
	return &out
}

// DeepCopyObject implements runtime.Object.
func (in *WorkloadIdentityList) DeepCopyObject() runtime.Object { return clone(in) }

// DeepCopyObject implements runtime.Object.
func (in *FederatedTrustDomain) DeepCopyObject() runtime.Object { return clone(in) }

// DeepCopyObject implements runtime.Object.
func (in *FederatedTrustDomainList) DeepCopyObject() runtime.Object { return clone(in) }

// DeepCopyObject implements runtime.Object.
func (in *KubeCluster) DeepCopyObject() runtime.Object { return clone(in) }

// DeepCopyObject implements runtime.Object.
func (in *KubeClusterList) DeepCopyObject() runtime.Object { return clone(in) }
