package agent

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// This file holds the differences for a sidecar agent. It presents the pod's token instead of a certificate, and serves
// only that pod.

// podMove is how often a sidecar reconnects, minus up to a quarter of jitter. A member closes a connection without a
// certificate after about a minute.
const podMove = 50 * time.Second

// podContact returns a sidecar's trust anchors for members. That is normally the newest bundle. The configured anchors
// apply before the first bundle, and in some of the rounds in which no member could be verified.
func (a *Agent) podContact() trust.Anchors {
	if t := a.bundles.Load(); t != nil && !a.recontact.Load() {
		return trust.Anchors{Domain: t.Domain, Bundles: t, Compromised: &a.compromised, Clock: &a.clock}
	}
	return a.firstContact()
}

// podToken reads the pod's token, which the kubelet replaces.
func (a *Agent) podToken() (string, error) {
	raw, err := a.cfg.Pod()
	if err != nil {
		return "", fmt.Errorf("%w: reading the pod's token: %v", identity.ErrUnavailable, err)
	}
	defer clear(raw)
	token := strings.TrimSpace(string(raw))
	if len(token) == 0 || len(token) > identity.MaxTokenBytes {
		return "", fmt.Errorf("%w: the pod's token is empty or too long (%d bytes, the limit is %d)",
			identity.ErrUnavailable, len(token), identity.MaxTokenBytes)
	}
	return token, nil
}

// endsSidecar reports whether the error of an attempt to connect takes a sidecar's identities away. Without a stream,
// the sidecar would hear of no deletion or block, and a member's decision against its token is no outage.
//
// A token that has only expired ends nothing. A CI job's token lasts minutes, and the job relies on its SVID after
// that, even if its provider has replaced its keys meanwhile. If a pod's token is rejected for more than its dates, as
// when the pod is gone, that counts as it does at a renewal.
func (a *Agent) endsSidecar(err error) bool {
	if errors.Is(err, identity.ErrDenied) {
		return true
	}
	if !isRejection(err) {
		return false
	}

	token, err := a.podToken()
	if err != nil { // the member has rejected the last token that there was
		return true
	}
	_, notOfPod := attestor.ReadClaims([]byte(token))
	expiry := attestor.ReadExpiry([]byte(token))
	return notOfPod == nil || expiry.IsZero() || a.clock.Now().Before(expiry)
}

// isRejection reports whether a member has rejected a token for another reason than its dates.
func isRejection(err error) bool {
	return errors.Is(err, identity.ErrUnauthenticated) && !errors.Is(err, identity.ErrWrongTime)
}

// noteCallError makes a sidecar connect again if a member has rejected its token in a call. The members then decide on
// its current token, which the call may not have had.
func (a *Agent) noteCallError(err error) {
	if a.cfg.Pod != nil && isRejection(err) {
		a.ownSooner.Notify()
	}
}
