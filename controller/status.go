package controller

import (
	"errors"
	"fmt"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
)

// The condition of every resource, and its reasons.
const (
	conditionReady   = "Ready"
	conditionNames   = "DNSNames" // of a WorkloadIdentity, and only where some of the names are not given
	conditionSubject = "Subject"  // the same, for its common name and IP addresses

	conditionPartners = "FederatesWith" // of a WorkloadIdentity, and only where a trust domain that it names is unknown

	reasonReady    = "Ready"
	reasonRefused  = "Refused"  // the spec is invalid or not allowed
	reasonConflict = "Conflict" // an older resource or record has the same claim
	reasonDenied   = "Denied"   // the controller may not do it
	reasonFailed   = "Failed"   // it will be tried again
	reasonUnknown  = "Unknown"  // of conditionPartners and conditionDelivered
)

// finalizer keeps a resource until its records are gone.
const finalizer = "countersign.io/made"

// maxMessage bounds a condition's message.
const maxMessage = 1024

var errConflict = errors.New("conflict")

// outcome maps an error to the reason and status of the Ready condition.
func outcome(err error) (reason string, status metav1.ConditionStatus) {
	switch {
	case err == nil:
		return reasonReady, metav1.ConditionTrue
	case errors.Is(err, errConflict), errors.Is(err, identity.ErrExists):
		return reasonConflict, metav1.ConditionFalse
	case errors.Is(err, identity.ErrInvalid), isSideEffect(err):
		return reasonRefused, metav1.ConditionFalse
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrUnauthenticated):
		return reasonDenied, metav1.ConditionFalse
	}
	return reasonFailed, metav1.ConditionFalse
}

// sharedError wraps the failure of a request that all resources share, so that no resource is refused because of it.
func sharedError(err error) error {
	if reason, _ := outcome(err); reason == reasonRefused || reason == reasonConflict {
		return fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	return err
}

// ignoreNotFound ignores the error for an object that no longer exists.
func ignoreNotFound(err error) error {
	if apierrors.IsNotFound(err) {
		return nil
	}
	return err
}

// cut prepares a message for a condition or an event. It rewords the errors whose text the members cannot change.
func cut(s string) string {
	return prose.Fit(errtext.Reword(s), maxMessage) // half a character would not be read back as written
}
