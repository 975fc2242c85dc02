package identities_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"log/slog"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/agent"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// This file adds a kind of node attestation, as docs/dev/EXTENDING.md describes. A machine has a chip with a serial
// number and a key, and the member has a list of the chips.

type chipProver struct {
	serial string
	key    ed25519.PrivateKey
}

func (chipProver) String() string { return "chip" }

func (p chipProver) Prove(_ context.Context, publicKey []byte) (*nodev1.AttestRequest_Begin, node.Responder, error) {
	return otherEvidence("chip", p.serial), func(challenge []byte) ([]byte, error) {
		return ed25519.Sign(p.key, slices.Concat(challenge, publicKey)), nil
	}, nil
}

type chipVerifier map[string]ed25519.PublicKey

func (chipVerifier) Kind() node.Kind { return node.Kind{Name: "chip", Segment: "chip"} }

func (v chipVerifier) Verify(_ context.Context, r node.Request) (node.Facts, error) {
	serial, challenge := string(r.Begin.GetOther().GetData()), node.Challenge()
	proof, err := r.Challenge(challenge)
	if err != nil {
		return node.Facts{}, err
	}
	if key, ok := v[serial]; !ok || !ed25519.Verify(key, slices.Concat(challenge, r.Begin.PublicKey), proof) {
		return node.Facts{}, fmt.Errorf("%w: the proof is not by a known chip", identity.ErrUnauthenticated)
	}
	return node.Facts{Name: []string{serial}}, nil
}

func otherEvidence(kind, data string) *nodev1.AttestRequest_Begin {
	return &nodev1.AttestRequest_Begin{Evidence: &nodev1.AttestRequest_Begin_Other{
		Other: &nodev1.AttestRequest_Evidence{Kind: kind, Data: []byte(data)},
	}}
}

func TestNewKindOfAttestation(t *testing.T) {
	const id = "spiffe://example.org/countersign/agent/chip/c1"
	public, key, _ := ed25519.GenerateKey(nil)
	_, wrongKey, _ := ed25519.GenerateKey(nil)
	w := world.New(t, func(c *server.Config) {
		c.NodeVerifiers = []node.Verifier{chipVerifier{"c1": public, "../join/x": public}}
	}).Start(t)

	// A real agent joins, and gets a record, selectors and an audit trail.
	a, err := agent.New(agent.Config{
		TrustDomain: w.TD, Servers: []string{w.Port.Addr().String()}, Log: slog.New(slog.DiscardHandler),
		Roots:      func() ([][]byte, error) { return w.State.Bundle().X509, nil },
		Credential: agent.FromProver(chipProver{"c1", key}),
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- a.Run(ctx) }()
	servertest.Eventually(t, "the agent has its SVID", func() bool { return a.Status().ID == id })
	stop()
	<-ended
	record, _ := w.State.Agent(id)
	if !slices.Equal(record.Selectors, []identity.Selector{"agent:id:" + id, "agent:kind:chip"}) {
		t.Errorf("record %+v", record)
	}
	if e := w.Audit.Find(audit.AttestNode, audit.OK); len(e) == 0 || e[0].Details.Get("kind") != "chip" {
		t.Errorf("audit records %+v", e)
	}

	_, svidKey := servertest.NewKey(t)
	send := func(begin *nodev1.AttestRequest_Begin, respond node.Responder, _ error) error {
		s, err := nodev1.NewNodeClient(w.Dial(t, nil)).Attest(servertest.Context(t))
		if err != nil {
			return err
		}
		begin.PublicKey = svidKey
		_ = s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}}) // Recv has the error
		res, err := s.Recv()
		if err != nil || respond == nil {
			return err
		}
		proof, _ := respond(res.GetChallenge())
		_ = s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: proof}})
		return servertest.ErrOf(s.Recv())
	}
	attest := func(p chipProver) error { return send(p.Prove(t.Context(), svidKey)) }
	if err := attest(chipProver{"c1", key}); err != nil {
		t.Errorf("after a restart: %v", err)
	}
	servertest.WantCode(t, attest(chipProver{"c1", wrongKey}), codes.Unauthenticated)
	servertest.WantCode(t, attest(chipProver{"../join/x", key}), codes.InvalidArgument)
	w.State.Must(w.State.BanAgent(t.Context(), id))
	servertest.WantCode(t, attest(chipProver{"c1", key}), codes.PermissionDenied, "banned")

	// The general field is no second way in for the kinds that have their own.
	for kind, want := range map[string]codes.Code{
		"": codes.InvalidArgument, "unknown": codes.FailedPrecondition, node.KindX509Pop: codes.FailedPrecondition,
		node.KindJoin: codes.InvalidArgument, node.KindKube: codes.InvalidArgument,
		node.EvidenceLasting: codes.InvalidArgument,
	} {
		servertest.WantCode(t, send(otherEvidence(kind, "c1"), nil, nil), want)
	}
	counts := w.Services.Admission.Attestations()
	if _, counted := counts["unknown"]; counted || counts["chip"].Accepted == 0 || counts["chip"].Refused != 3 {
		t.Errorf("counts %+v", counts)
	}
	if n := w.State.AgentCount(); n != 1 {
		t.Errorf("%d agents", n)
	}
}
