package push

import (
	"context"

	"google.golang.org/protobuf/proto"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/nodecerts"
)

// certificateQuestion is a ShowCertificate that an agent has not answered yet. Checks that overlap share it.
type certificateQuestion struct {
	answered chan struct{}
	answer   *nodev1.NodeCertificate // guarded by Session.mu
}

// NodeCertificates asks the connected agents that attest by a certificate to read it now. It returns when all have
// answered, or when ctx ends.
func (h *hub) NodeCertificates(ctx context.Context) (answers []nodecerts.Answer) {
	questions := map[*Session]*certificateQuestion{}
	h.mu.Lock()
	for _, all := range h.byAgent {
		if len(all) == 0 {
			continue
		}
		if s := all[len(all)-1]; s.hasCertificate {
			questions[s] = s.askCertificate()
		}
	}
	h.mu.Unlock()
	for s, q := range questions {
		select {
		case <-q.answered:
		case <-s.done:
		case <-ctx.Done():
		}
		s.mu.Lock()
		answers = append(answers, nodecerts.Answer{Agent: s.agentID, Certificate: q.answer})
		s.mu.Unlock()
	}
	return answers
}

func (s *Session) askCertificate() (q *certificateQuestion) {
	s.post(func(m *mail) {
		if s.question == nil {
			s.question, m.showCertificate = &certificateQuestion{answered: make(chan struct{})}, true
		}
		q = s.question
	})
	return q
}

// handleCertificate passes an answer to the checks that wait for it. The session keeps nothing of it.
func (s *Session) handleCertificate(answer *nodev1.NodeCertificate) {
	if proto.Size(answer) > rpc.MaxGuestMessage {
		answer = &nodev1.NodeCertificate{Error: "the chain is too large for an attestation"}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if q := s.question; q != nil {
		q.answer, s.question = answer, nil
		close(q.answered)
	}
}
