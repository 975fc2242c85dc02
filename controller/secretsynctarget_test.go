package controller

import (
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

func (w *syncWorld) edit(change func(*v1alpha1.SecretSyncSpec)) {
	w.t.Helper()
	var s v1alpha1.SecretSync
	err := w.api.Get(w.t.Context(), client.ObjectKey{Namespace: "shop", Name: "db"}, &s)
	if change(&s.Spec); err == nil {
		s.Generation++
		err = w.api.Update(w.t.Context(), &s)
	}
	if err != nil {
		w.t.Fatal(err)
	}
}

// wantTarget compares the Secret's type, labels and annotations.
func (w *syncWorld) wantTarget(want string) {
	w.t.Helper()
	var s corev1.Secret
	err := w.api.Get(w.t.Context(), client.ObjectKey{Namespace: "shop", Name: "copy"}, &s)
	if got := fmt.Sprint(s.Type, " ", s.Labels, s.Annotations); got != want {
		w.t.Errorf("got %s, %v; want %s", got, err, want)
	}
}

const managedBy = "app.kubernetes.io/managed-by:countersign"

func TestSecretSyncOfARegistry(t *testing.T) {
	w := newSyncWorld(t)
	w.edit(func(s *v1alpha1.SecretSyncSpec) {
		s.Type = "kubernetes.io/dockerconfigjson"
		s.Items[1] = v1alpha1.SecretItem{Secret: "shop/b", Key: ".dockerconfigjson"}
		s.Labels = map[string]string{"team": "x", "app.kubernetes.io/managed-by": "me"}
		s.Annotations = map[string]string{"note": "y"}
	})
	w.pass(`.dockerconfigjson={"user":"me","n":1} a=one`, reasonReady)
	w.wantTarget("kubernetes.io/dockerconfigjson map[app.kubernetes.io/managed-by:me team:x] map[note:y]")

	// A bad value changes nothing, and a bad label does not keep another key from being withdrawn.
	w.values["shop/b"] = "s3cret"
	_, st := w.pass(`.dockerconfigjson={"user":"me","n":1} a=one`, reasonRefused)
	if strings.Contains(st.LastError, "s3cret") {
		t.Errorf("the status has the value: %s", st.LastError)
	}
	w.values["shop/b"] = "{}"
	w.edit(func(s *v1alpha1.SecretSyncSpec) { s.Labels["not a key"] = "" })
	w.pass(".dockerconfigjson={} a=one", reasonRefused)
	w.faults["shop/a"] = identity.ErrDenied
	w.pass(".dockerconfigjson={}", reasonRefused)
	w.wantTarget("kubernetes.io/dockerconfigjson map[" + managedBy + "] map[]")
}

func TestSecretSyncOfACertificate(t *testing.T) {
	w := newSyncWorld(t)
	w.edit(func(s *v1alpha1.SecretSyncSpec) {
		s.Type, s.Items[0].Key, s.Items[1].Key = "kubernetes.io/tls", "tls.crt", "tls.key"
	})
	w.pass("tls.crt=one tls.key=me", reasonReady)
	w.faults["shop/b"] = identity.ErrDenied
	w.pass("tls.crt=one tls.key=", reasonDenied)
	w.wantTarget("kubernetes.io/tls map[" + managedBy + "] map[]")
}

func TestSecretSyncMakesNoToken(t *testing.T) {
	for _, typ := range []corev1.SecretType{corev1.SecretTypeServiceAccountToken, corev1.SecretTypeBootstrapToken} {
		w := newSyncWorld(t)
		w.edit(func(s *v1alpha1.SecretSyncSpec) {
			s.Type, s.Annotations = string(typ), map[string]string{corev1.ServiceAccountNameKey: "admin"}
		})
		w.pass("a=one b=me", reasonRefused)
		w.wantTarget("Opaque map[" + managedBy + "] map[]")
	}
}

// An earlier release ignores spec.type, and the type of a Secret cannot change.
func TestSecretSyncWithdrawsFromASecretOfAnEarlierRelease(t *testing.T) {
	w := newSyncWorld(t)
	w.pass("a=one b=me", reasonReady)
	w.edit(func(s *v1alpha1.SecretSyncSpec) { s.Type = "kubernetes.io/tls" })
	w.faults["shop/a"] = identity.ErrDenied
	w.pass("b=me tls.crt= tls.key=", reasonConflict)
}
