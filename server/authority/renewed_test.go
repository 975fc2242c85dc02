package authority

import (
	"testing"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

func (r *rotor) certified(name, fingerprint string) identity.Agent {
	a, err := node.X509PopAgent(r.TD, "", name, fingerprint, r.Now)
	r.State.Must(err)
	a, err = r.State.PutAgent(r.T.Context(), a)
	r.State.Must(err)
	return a
}

func TestSupersededAgentDelaysOnlyTheRemoval(t *testing.T) {
	r := newRotor(t)
	gates, active := r.srv.cfg.Gates, r.Active(x509Kind)
	next, err := r.srv.prepareNew(t.Context(), x509Kind, false)
	r.State.Must(err)
	activation := func() gate { return gates.sequenceGate(t.Context(), next.Sequence, r.Now) }

	old := r.certified("db-1", "aa")
	r.says(r.connect(r.certified("db-2", "bb")))
	waitsFor(t, activation(), old.ID+"=not connected")
	renewed := r.certified("db-1", "cc")
	waitsFor(t, activation(), renewed.ID+"=not connected")
	r.says(r.connect(renewed))
	waitsFor(t, activation())
	for _, h := range gates.judgeHolders(t.Context(), r.srv.replacement(&active, &next)) {
		if h.Name == old.ID && (h.Stranded || h.Todo != "") {
			t.Errorf("the report has %+v, want nothing to do for a superseded agent", h)
		}
	}

	active.RetiredAt = r.Now
	waitsFor(t, gates.useGate(t.Context(), &active).ignoring([]string{r.Self.MemberID}), old.ID+"=not connected")

	r.connect(old) // it is another machine after all
	waitsFor(t, activation(), old.ID+"=not acknowledged")
}
