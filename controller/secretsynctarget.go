package controller

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/validation"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	metavalidation "k8s.io/apimachinery/pkg/apis/meta/v1/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// This file shapes the Secret of a SecretSync. The API server must accept every Secret from here, because a refused
// update would also keep the values that are to be withdrawn.

// syncedTypes has the types that a SecretSync may ask for, with stand-ins for the keys that the API server demands of
// each. Kubernetes grants nothing because of these types, as it does for the tokens of service accounts and bootstrap.
var syncedTypes = map[corev1.SecretType]map[string]string{
	corev1.SecretTypeOpaque:           {},
	corev1.SecretTypeDockerConfigJson: {corev1.DockerConfigJsonKey: `{"auths":{}}`},
	corev1.SecretTypeTLS:              {corev1.TLSCertKey: "", corev1.TLSPrivateKeyKey: ""},
}

// typeOf returns Opaque for a type that checkTarget refuses.
func typeOf(s *v1alpha1.SecretSync) corev1.SecretType {
	if typ := corev1.SecretType(s.Spec.Type); syncedTypes[typ] != nil {
		return typ
	}
	return corev1.SecretTypeOpaque
}

// checkTarget says what targetSecret leaves out.
func checkTarget(s *v1alpha1.SecretSync) error {
	if s.Spec.Type != "" && s.Spec.Type != string(typeOf(s)) {
		return fmt.Errorf("%w: spec.type %.80q: expected %s, %s or %s", identity.ErrInvalid, s.Spec.Type,
			corev1.SecretTypeOpaque, corev1.SecretTypeDockerConfigJson, corev1.SecretTypeTLS)
	}
	faults := append(metavalidation.ValidateLabels(s.Spec.Labels, field.NewPath("spec", "labels")),
		validation.ValidateAnnotations(s.Spec.Annotations, field.NewPath("spec", "annotations"))...)
	if len(faults) > 0 { // they come in any order, and a changing text would be written to the status again and again
		first := slices.MinFunc(faults, func(a, b *field.Error) int { return strings.Compare(a.Error(), b.Error()) })
		return fmt.Errorf("%w: the labels and annotations were not applied to the Secret: %v",
			identity.ErrInvalid, first)
	}
	return nil
}

// checkSyncedValue refuses what the API server would refuse under the key. Its error quotes no part of the value.
func checkSyncedValue(s *v1alpha1.SecretSync, key string, value []byte) error {
	if typeOf(s) == corev1.SecretTypeDockerConfigJson && key == corev1.DockerConfigJsonKey &&
		json.Unmarshal(value, &map[string]any{}) != nil {
		return fmt.Errorf("%w: the secret's value must be a JSON object, like Docker's config.json",
			identity.ErrInvalid)
	}
	return nil
}

// targetSecret returns the resource's Secret with the values.
func targetSecret(s *v1alpha1.SecretSync, values map[string][]byte) *corev1.Secret {
	out := &corev1.Secret{Type: typeOf(s), Data: map[string][]byte{}, ObjectMeta: metav1.ObjectMeta{
		Namespace: s.Namespace, Name: s.Spec.Target,
		Labels: map[string]string{"app.kubernetes.io/managed-by": "countersign"},
		OwnerReferences: []metav1.OwnerReference{{
			APIVersion: v1alpha1.Group + "/" + v1alpha1.Version, Kind: "SecretSync", Name: s.Name, UID: s.UID,
			Controller: new(true),
		}},
	}}
	if checkTarget(s) == nil {
		maps.Copy(out.Labels, s.Spec.Labels)
		out.Annotations = maps.Clone(s.Spec.Annotations)
	}
	for key, standIn := range syncedTypes[out.Type] {
		out.Data[key] = []byte(standIn)
	}
	maps.Copy(out.Data, values)
	return out
}
