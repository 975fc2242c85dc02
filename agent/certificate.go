package agent

import (
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

// certificateProver returns nil unless the agent is configured to attest by a certificate.
func (a *Agent) certificateProver() *node.X509PopProver {
	c, ok := a.cfg.Credential.(*prover)
	if !ok {
		return nil
	}
	p, _ := c.Prover.(*node.X509PopProver)
	return p
}

// showCertificate loads the node's certificate as an attestation would, and has the result sent to the member. It does
// so in the background, because a stuck file system must not hold up the stream.
func (a *Agent) showCertificate(s *syncStream) {
	p := a.certificateProver()
	if p == nil || s.loading.Swap(true) {
		return
	}
	go func() {
		chain, _, err := p.Load()
		answer := &nodev1.NodeCertificate{Chain: chain}
		if err != nil {
			answer = &nodev1.NodeCertificate{Error: identity.Printable(err.Error())}
		}
		s.loading.Store(false)
		s.certificate.Store(answer)
		s.wake.Notify()
	}()
}

// takeCertificate returns the message with the result of showCertificate, if one is waiting.
func (s *syncStream) takeCertificate() []*nodev1.SyncRequest {
	answer := s.certificate.Swap(nil)
	if answer == nil {
		return nil
	}
	return []*nodev1.SyncRequest{{Message: &nodev1.SyncRequest_Certificate{Certificate: answer}}}
}
