package kube

import (
	"errors"
	"net/http"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
)

func TestOnlyAVerdictOfAJoinedClusterRefusesAToken(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	signer, r := newIssuer(t, "one", c.now), newJoinedRig(t, c)
	r.set(t, f.joined(f.token, jwksOf(t, signer)))
	verify := func() error {
		_, err := r.Verify(t.Context(), signer.token(t), Shown{})
		return err
	}
	f.setReview(func(tr *authv1.TokenReview) { tr.Status.Error = `serviceaccounts "web" not found` })
	if err := verify(); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("with a deleted service account: %v, want a refusal", err)
	}
	for _, code := range []int{http.StatusUnauthorized, http.StatusForbidden, http.StatusInternalServerError} {
		f.setRefuse("review", code)
		c.add(r.cfg.FetchInterval)
		before := f.reviews.Load()
		if err := errors.Join(verify(), verify()); err != nil || f.reviews.Load() != before+1 {
			t.Errorf("with status %d: %v after %d reviews, want success after one", code, err, f.reviews.Load()-before)
		}
	}
	f.setRefuse("review", 0)
	c.add(r.cfg.FetchInterval)
	if err := verify(); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("after the outage: %v, want a refusal", err)
	}
}

func TestAnExpiredOrRefusedTokenIsALapse(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	expired := f.joined(f.token, nil)
	expired.Credential.ExpiresAt = c.now().Add(-time.Second)
	for _, tc := range []struct {
		cluster identity.KubeCluster
		lapsed  bool
	}{{expired, true}, {f.joined("the-token-of-a-deleted-account", nil), true}, {f.joined(f.token, nil), false}} {
		r := newJoinedRig(t, c)
		r.set(t, tc.cluster)
		_, _ = r.joinedAPI("edge").podExists(t.Context(), "prod", "web-0", testUID) // a refusal counts from here
		c.add(lapseAfter)
		_, err := r.joinedAPI("edge").podExists(t.Context(), "prod", "web-0", testUID)
		if errors.Is(err, errcode.ErrJoinLapsed) != tc.lapsed || (err != nil) != tc.lapsed {
			t.Errorf("got %v, want a lapse: %v", err, tc.lapsed)
		} else if tc.lapsed { // the directory ends an agent's stream with such an error
			oldtext.JoinLapsed.Check(t, err.Error())
		}
	}
}

func TestAPassingRefusalIsNoLapse(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	r := newJoinedRig(t, c)
	r.set(t, f.joined(f.token, nil))
	api := r.joinedAPI("edge")
	for i, step := range []struct {
		status int
		lapsed bool
	}{{http.StatusUnauthorized, false}, {0, false}, {http.StatusUnauthorized, false}, {http.StatusUnauthorized, true}} {
		f.setRefuse("get pods", step.status)
		c.add(lapseAfter)
		_, err := api.podExists(t.Context(), "prod", "web-0", testUID)
		if errors.Is(err, errcode.ErrJoinLapsed) != step.lapsed || (err == nil) != (step.status == 0) {
			t.Errorf("step %d: got %v, want a lapse: %v", i, err, step.lapsed)
		}
	}
}
