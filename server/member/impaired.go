package member

import (
	"cmp"
	"crypto"
	"io"
	"time"

	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/telemetry/stall"
)

const (
	// keyCallHangs is how long a call to an HSM or a KMS may take before it counts as hung.
	keyCallHangs = 4 * time.Second

	callToCAKey = "a call to the HSM or KMS of ca.key"
)

// impaired says why this member cannot do a leader's work: it could not record or sign a rotation.
func (m *member) impaired() error { return cmp.Or(m.audit.Ready(), m.keyCalls.Check(keyCallHangs)) }

// stalls describes the calls that hang, except the audit log's, which make the member not ready.
func (m *member) stalls() (out []string) {
	for _, err := range []error{m.node.Stalled(), m.keyCalls.Check(keyCallHangs)} {
		if err != nil {
			out = append(out, err.Error())
		}
	}
	return out
}

// watchedSigner is a key in an HSM or a KMS whose calls are monitored.
type watchedSigner struct {
	crypto.Signer
	calls  *stall.Monitor
	probes *probe.Monitor
}

func (s watchedSigner) Sign(random io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	defer s.calls.Begin(callToCAKey)()
	signature, err := s.Signer.Sign(random, digest, opts)
	if err == nil {
		s.probes.Accepted(caKeyID())
	}
	return signature, err
}
