package membership

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

func (p sealProposer) RewrapSecrets(ctx context.Context, batch []secret.Rewrap) (n int, err error) {
	err = p.m.Lasting(func() (err error) { n, err = p.m.sim.state.RewrapSecrets(ctx, batch); return err })
	return n, err
}

// SecretKeysNotUnder returns small batches, so that a few secrets need several.
func (p sealProposer) SecretKeysNotUnder(term uint32, after string) ([]secret.WrappedKey, error) {
	keys, err := p.State.SecretKeysNotUnder(term, after)
	return keys[:min(len(keys), 2)], err
}

func (m *sealMember) envelope() secret.Envelope {
	return secret.Envelope{TrustDomain: m.sim.td, Wrap: m.Ring.Seal, Unwrap: m.Ring.Open}
}

func (s *sealSim) prepare(name string) secret.Put {
	p, err := s.members[0].envelope().Seal(nil, name, []byte(name), s.now, time.Time{}, "")
	s.state.Must(err)
	return p
}

func (s *sealSim) put(p secret.Put) {
	_, err := s.state.PutSecret(context.Background(), p)
	s.state.Must(err)
}

// The leader crashes between two batches, and its successor finishes.
func TestSealRotatesSecrets(t *testing.T) {
	s := newRotatedSim(t, 1)
	for i := range 7 {
		s.put(s.prepare(fmt.Sprint("s", i)))
	}
	late := s.prepare("s7")
	_, _, err := s.members[1].beginRotation(t.Context())
	s.state.Must(err)
	for _, m := range s.members {
		_, _ = m.syncTerms(t.Context())
	}
	_, err = s.members[0].leadSealStep(t.Context(), s.orphan["m1"]) // activates
	s.state.Must(err)
	s.members[0].Steps = 2 * (3 + 1) // two for each write: the authorities, and a batch
	_, _ = s.members[0].leadSealStep(t.Context(), s.orphan["m1"])
	left := s.state.SecretUsage().ByTerm[1]
	st, err := s.members[1].SealStatus(t.Context(), &adminv1.Empty{})
	if err != nil || left == 0 || left == 7 || st.Values != 10 || st.ValuesOld != uint64(left) {
		t.Fatalf("%d secrets are left, and the status is %v, %v", left, st, err)
	}
	if p, err := s.members[1].rotationProgress(2); err != nil || p.Phase != "reseal" {
		t.Errorf("progress %v, %v", p, err)
	}
	if _, err := s.drop(1); !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "secrets") {
		t.Errorf("dropping the term: %v", err)
	}
	s.settle()
	s.put(late)
	if m := s.members[1]; !m.lateSecret(identity.Change{Secret: "s7"}) || m.lateSecret(identity.Change{Secret: "s6"}) {
		t.Error("want only the late put to wake the leader")
	}
	s.start(s.members[0])
	s.settle()
	_, err = s.drop(1)
	s.state.Must(err)
	s.settle()
	s.keeps(2)
	for i := range 8 {
		sealed, err := s.state.SealedSecret(fmt.Sprint("s", i), 0)
		s.state.Must(err)
		if got, err := s.members[2].envelope().Open(sealed); err != nil || string(got) != sealed.Name {
			t.Errorf("%s: %q, %v", sealed.Name, got, err)
		}
	}
	if _, err := s.members[2].envelope().Open(&late.Sealed); err == nil {
		t.Error("the put in the log still opens")
	}
}

func TestBrokenSecretKeyDelaysNoOther(t *testing.T) {
	s := newRotatedSim(t, 1)
	broken := s.prepare("a")
	broken.WrappedKey[10] ^= 1
	for _, p := range []secret.Put{broken, s.prepare("b"), s.prepare("c")} {
		s.put(p)
	}
	_, _, err := s.members[0].beginRotation(t.Context())
	s.state.Must(err)
	s.run(4)
	_, err = s.members[0].reseal(t.Context(), nil)
	if u := s.state.SecretUsage(); u.ByTerm[2] != 2 || err == nil || !strings.Contains(err.Error(), "secret a") {
		t.Errorf("%+v, %v", u, err)
	}
}
