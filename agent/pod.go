package agent

import (
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/agent/internal/trust"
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
