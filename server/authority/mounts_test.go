package authority

import (
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/peers"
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
	waitsFor(t, r.srv.mountGate(&fresh, nil), "publishing=was not written")

	r.kubeletsNeed(time.Minute, nil)
	waitsFor(t, r.srv.mountGate(&fresh, nil), "publishing=kubelets need time")

	fresh.Roots = [][]byte{r.Active(x509Kind).Cert}
	waitsFor(t, r.srv.mountGate(&fresh, nil))
}

// sentReport collects what a member sends to another.
type sentReport struct {
	grpc.ServerStream
	messages []*memberv1.ReportResponse
}

func (s *sentReport) Send(m *memberv1.ReportResponse) error {
	s.messages = append(s.messages, m)
	return nil
}

// A follower writes no copy of the bundle, and yet must be able to activate an authority.
func TestFollowerAsksTheLeaderAboutTheMountedBundle(t *testing.T) {
	for _, kind := range []identity.AuthorityKind{x509Kind, jwtKind} {
		r := newRotor(t)
		atLeader := r.srv.cfg.Gates.cfg.KubeletsNeed
		leader, err := presence.New(presence.Config{
			Self: r.Self, State: r.State, CA: r.CA, Clock: r.clock, Ledger: r.ledger, Push: r.push,
			Open: r.srv.cfg.Keys.Open, Downstreams: func(string) []livesvids.Party { return nil },
			KubeletsNeed: func(kind identity.AuthorityKind, key string) (time.Duration, error) {
				return atLeader(kind, key)
			},
		})
		r.State.Must(err)
		r.Other("m2", nil)
		r.Others["m2"] = func(req *memberv1.ReportRequest) ([]*memberv1.ReportResponse, error) {
			var sent sentReport
			err := leader.Report(req, &sent)
			return sent.messages, err
		}

		req := &adminv1.AuthorityRequest{Kind: string(kind), Ignore: []string{"settling"}}
		_, err = r.srv.PrepareAuthority(t.Context(), req)
		r.State.Must(err)
		for _, step := range []struct {
			m2Leads bool
			left    time.Duration
			fault   error
			refusal string
		}{
			{false, 0, nil, "a follower's record"},
			{true, time.Minute, errNotWritten, errNotWritten.Error()},
			{true, time.Minute, nil, "kubelets need time"},
			{true, 0, nil, ""},
		} {
			r.Cluster.Members = func() []peers.MemberStatus {
				return []peers.MemberStatus{{ID: "m1"}, {ID: "m2", Leader: step.m2Leads}}
			}
			r.kubeletsNeed(step.left, step.fault)
			atLeader = r.srv.cfg.Gates.cfg.KubeletsNeed
			r.kubeletsNeed(time.Hour, errors.New("a follower's record"))

			_, err := r.srv.ActivateAuthority(t.Context(), req)
			if (err == nil) != (step.refusal == "") || (err != nil && !strings.Contains(err.Error(), step.refusal)) {
				t.Errorf("activating the %s authority gives %v, want the refusal %q", kind, err, step.refusal)
			}
		}
	}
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
