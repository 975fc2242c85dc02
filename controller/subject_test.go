package controller

import (
	"slices"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// A resource gets only the names that an operator allows, and keeps its ID without the others.
func TestIdentitySubject(t *testing.T) {
	w := newKubeWorld(t)
	obj := webIdentity()
	w.create(obj)
	w.settles(obj, reasonReady)
	allowed := []string{"app_{k8s:ns}_{k8s:sa}", "orders", "10.96.0.0/16"}
	shop := &metav1.LabelSelector{MatchLabels: map[string]string{nameLabel: "shop"}}
	for _, c := range []struct {
		subjects            []string
		namespaces          *metav1.LabelSelector
		name, address, left string
	}{
		{nil, shop, "orders", "10.96.0.7", "is not allowed"},
		{allowed, shop, "orders", "10.96.0.7", ""},
		{allowed, shop, "postgres", "10.97.0.7", "is not allowed"},
		{allowed, shop, "{k8s:sa}", "0.0.0.0", "is not allowed"},
		{allowed, nil, "orders", "10.96.0.7", "several namespaces"},
		{allowed, nil, "app_{k8s:ns}_{k8s:sa}", "", ""},
	} {
		w.ids.cfg.Subjects = c.subjects
		s := &obj.Spec
		s.NamespaceSelector, s.CommonName, s.IPAddresses = c.namespaces, c.name, strings.Fields(c.address)
		w.update(obj)
		w.settles(obj, reasonReady)
		e := w.member.entries[obj.Status.Entries[0]]
		condition := meta.FindStatusCondition(obj.Status.Conditions, conditionSubject)
		given := condition == nil && e.CommonName == c.name && slices.Equal(e.IpAddresses, strings.Fields(c.address))
		left := condition != nil && strings.Contains(condition.Message, c.left) && e.CommonName == "" &&
			len(e.IpAddresses) == 0
		if c.left == "" && !given || c.left != "" && !left {
			t.Errorf("%+v: entry %v, condition %v", c, e, condition)
		}
	}
}
