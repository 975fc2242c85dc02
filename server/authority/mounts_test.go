package authority

import (
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

var errNotWritten = errors.New("the ConfigMap was not written")

// kubeletsNeed sets the answer for every key of the bundle. Nothing else can ever be published.
func (r *rotor) kubeletsNeed(left time.Duration, fault error) {
	r.srv.cfg.Gates.cfg.KubeletsNeed = func(_ identity.AuthorityKind, key string) (time.Duration, error) {
		if b := r.State.Bundle(); b.JWT[key] == nil && !contains(b.X509, []byte(key)) {
			return time.Hour, errNotWritten
		}
		return left, fault
	}
}

// Time alone does not end the wait for a bundle that was never written.
func TestRotationWaitsForTheMountedBundle(t *testing.T) {
	for name, end := range map[string]func(*rotor, *identity.Rotation){
		"a write":    func(r *rotor, _ *identity.Rotation) { r.kubeletsNeed(0, nil) },
		"a deadline": func(_ *rotor, x *identity.Rotation) { x.AckDeadline = time.Minute },
		"--ignore":   func(_ *rotor, x *identity.Rotation) { x.Ignore = []string{publishing} },
		"a theft":    func(_ *rotor, x *identity.Rotation) { x.Compromised = true },
		"nothing":    func(*rotor, *identity.Rotation) {},
	} {
		for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
			r := newRotor(t)
			old := r.Active(kind).ID
			r.kubeletsNeed(8*time.Minute, errNotWritten)
			r.begin(kind, func(x *identity.Rotation) {
				x.AckDeadline = defaultAckDeadline
				end(r, x)
			})
			for range 3 {
				r.led(kind)
				r.Now = r.Now.Add(time.Hour)
			}

			if waits := r.Active(kind).ID == old; waits != (name == "nothing") {
				t.Errorf("after %s, the old %s authority still signs: %t", name, kind, waits)
			}
		}
	}
}

func TestMountGate(t *testing.T) {
	r := newRotor(t)
	r.withHolders()
	r.kubeletsNeed(time.Minute, errNotWritten)
	r.begin(x509Kind)
	r.led(x509Kind)
	fresh := r.authorityNow(x509Kind, r.rotation(x509Kind).New)
	waitsFor(t, r.srv.mountGate(&fresh), "publishing=was not written")

	r.kubeletsNeed(time.Minute, nil)
	waitsFor(t, r.srv.mountGate(&fresh), "publishing=kubelets need time")

	fresh.Roots = [][]byte{r.Active(x509Kind).Cert}
	waitsFor(t, r.srv.mountGate(&fresh))
}

func TestSiteAcknowledgesOnlyARootThatPodsCanMount(t *testing.T) {
	s := newSite(t)
	s.kubeletsNeed(8*time.Minute, errNotWritten)
	s.up.Rotate(t)
	s.tell(nil, nil)
	s.run(time.Second)
	s.Now = s.Now.Add(10 * time.Minute)
	s.run(time.Second)
	if s.loop.acked == s.loop.awaited {
		t.Error("the new root is acknowledged, although it was never written")
	}

	s.kubeletsNeed(0, nil)
	s.run(time.Second)
	if s.loop.acked != s.loop.awaited {
		t.Error("the new root is not acknowledged after the kubelets have had their time")
	}
}
