package v1alpha1

import (
	"maps"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
)

// SecretSync copies secrets into a Kubernetes Secret of its namespace.
type SecretSync struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata"`

	Spec   SecretSyncSpec   `json:"spec"`
	Status SecretSyncStatus `json:"status,omitzero"`
}

// SecretSyncSpec is the desired state.
type SecretSyncSpec struct {
	ServiceAccount string       `json:"serviceAccount"`
	Target         string       `json:"target"`
	Items          []SecretItem `json:"items"`

	// These are of the target. Type is Opaque if it is empty.
	Type        string            `json:"type,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Annotations map[string]string `json:"annotations,omitempty"`
}

// SecretItem fills one key of the target.
type SecretItem struct {
	Secret string `json:"secret"` // NAME or NAME#FIELD
	Key    string `json:"key"`
}

// SecretSyncStatus is the observed state.
type SecretSyncStatus struct {
	Status     `json:",inline"`
	TargetUID  types.UID   `json:"targetUID,omitempty"`
	Synced     []SyncedKey `json:"synced,omitempty"`
	Weaknesses []string    `json:"weaknesses,omitempty"`
}

// SyncedKey is a key that the target has.
type SyncedKey struct {
	SecretItem `json:",inline"`
	Version    uint64 `json:"version"`
	ExpiresAt  string `json:"expiresAt,omitempty"` // RFC 3339
	Receipt    string `json:"receipt,omitempty"`   // by which the members recognize the copy
}

// SecretSyncList is a list.
type SecretSyncList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata"`

	Items []SecretSync `json:"items"`
}

// DeepCopyObject implements runtime.Object.
func (in *SecretSync) DeepCopyObject() runtime.Object {
	out := *in
	in.ObjectMeta.DeepCopyInto(&out.ObjectMeta)
	out.Spec.Items, out.Status.Conditions = slices.Clone(in.Spec.Items), slices.Clone(in.Status.Conditions)
	out.Spec.Labels, out.Spec.Annotations = maps.Clone(in.Spec.Labels), maps.Clone(in.Spec.Annotations)
	out.Status.Synced, out.Status.Weaknesses = slices.Clone(in.Status.Synced), slices.Clone(in.Status.Weaknesses)
	return &out
}

// DeepCopyObject implements runtime.Object.
func (in *SecretSyncList) DeepCopyObject() runtime.Object { return clone(in) }
