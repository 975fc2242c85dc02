package controller

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// subjectOf returns the common name and the IP addresses of a resource that an operator has allowed. A common name is a
// login elsewhere, so the right to write a resource is not enough. left says why the rest is left out.
func (r *identities) subjectOf(w *v1alpha1.WorkloadIdentity) (commonName string, addresses []string, left error) {
	const how = "An admin can allow it in kubernetes.subjects (the chart value subjects, or --subjects of " +
		"\"countersign controller run\")"
	const pin = "Select one namespace by the label " + nameLabel
	pinned := pinnedBy(w) != ""
	switch name := w.Spec.CommonName; {
	case name == "":
	case !slices.Contains(r.cfg.Subjects, name):
		left = fmt.Errorf("common name %q is not allowed. %s", name, how)
	case !pinned && !strings.Contains(name, "{k8s:ns}"):
		left = fmt.Errorf("pods of several namespaces would share the common name %q. %s", name, pin)
	default:
		commonName = name
	}
	for _, s := range w.Spec.IPAddresses {
		a, err := identity.ParseIPAddresses([]string{s})
		switch {
		case err != nil:
			left = errors.Join(left, err)
		case !inRanges(r.cfg.Subjects, a[0]):
			left = errors.Join(left, fmt.Errorf("IP address %s is not allowed. %s", s, how))
		case !pinned:
			left = errors.Join(left, fmt.Errorf("the certificates cannot include the IP address %s, because pods of "+
				"several namespaces would share it. %s", s, pin))
		default:
			addresses = append(addresses, s)
		}
	}
	return commonName, addresses, left
}

func inRanges(subjects []string, a netip.Addr) bool {
	return slices.ContainsFunc(subjects, func(s string) bool {
		p, err := netip.ParsePrefix(s)
		return err == nil && p.Contains(a)
	})
}

// setSubjectCondition sets a condition that says what subjectOf leaves out, and reports whether there is any.
func (r *identities) setSubjectCondition(w *v1alpha1.WorkloadIdentity) bool {
	_, _, left := r.subjectOf(w)
	if left == nil {
		meta.RemoveStatusCondition(&w.Status.Conditions, conditionSubject)
		return false
	}
	meta.SetStatusCondition(&w.Status.Conditions, metav1.Condition{
		Type: conditionSubject, Status: metav1.ConditionFalse, Reason: reasonRefused, Message: cut(left.Error()),
		ObservedGeneration: w.Generation,
	})
	return true
}
