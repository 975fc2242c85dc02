package v1alpha1

import (
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

// Intention says who may call workloads of its namespace.
type Intention struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec   IntentionSpec   `json:"spec"`
	Status IntentionStatus `json:"status,omitzero"`
}

// IntentionSpec is the desired state.
type IntentionSpec struct {
	From   Source      `json:"from"`
	To     Workloads   `json:"to"`
	Action string      `json:"action"`
	Ports  []int64     `json:"ports,omitempty"`
	HTTP   []HTTPMatch `json:"http,omitempty"`
	Shadow bool        `json:"shadow,omitempty"`
	Note   string      `json:"note,omitempty"`
	// ExpiresAt is text because the API server accepts times that metav1.Time cannot decode. One such resource would
	// break the watch of all namespaces.
	ExpiresAt string `json:"expiresAt,omitempty"`
}

// Workloads names a service account, a whole namespace, or SPIFFE IDs.
type Workloads struct {
	Namespace      string `json:"namespace,omitempty"`
	ServiceAccount string `json:"serviceAccount,omitempty"`
	SPIFFEID       string `json:"spiffeID,omitempty"`
}

// Source names callers, which may live in another kube cluster or trust domain.
type Source struct {
	Workloads   `json:",inline"`
	Cluster     string `json:"cluster,omitempty"`
	TrustDomain string `json:"trustDomain,omitempty"`
}

// HTTPMatch describes requests.
type HTTPMatch struct {
	Method  string        `json:"method,omitempty"`
	Path    string        `json:"path,omitempty"`
	Headers []HeaderMatch `json:"headers,omitempty"`
}

// HeaderMatch requires a header.
type HeaderMatch struct {
	Name  string `json:"name"`
	Value string `json:"value,omitempty"`
}

// IntentionStatus is the observed state. It describes the rule that the members hold, which may be an earlier one.
type IntentionStatus struct {
	Status   `json:",inline"`
	Rule     string   `json:"rule,omitempty"`
	Revision uint64   `json:"revision,omitempty"`
	From     string   `json:"from,omitempty"`
	To       string   `json:"to,omitempty"`
	Effect   string   `json:"effect,omitempty"`
	BeatenBy []string `json:"beatenBy,omitempty"`
}

// IntentionList is a list.
type IntentionList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`

	Items []Intention `json:"items"`
}

// DeepCopyObject implements runtime.Object.
func (in *Intention) DeepCopyObject() runtime.Object {
	out := *in
	in.ObjectMeta.DeepCopyInto(&out.ObjectMeta)
	out.Spec.Ports, out.Spec.HTTP = slices.Clone(in.Spec.Ports), slices.Clone(in.Spec.HTTP)
	for i, m := range out.Spec.HTTP {
		out.Spec.HTTP[i].Headers = slices.Clone(m.Headers)
	}
	out.Status.Conditions, out.Status.BeatenBy = slices.Clone(in.Status.Conditions), slices.Clone(in.Status.BeatenBy)
	return &out
}

// DeepCopyObject implements runtime.Object.
func (in *IntentionList) DeepCopyObject() runtime.Object { return clone(in) }
