package kube

import (
	"errors"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/identity"
)

// A token that fails only the time check is distinguished from one that is never valid.
func TestWrongTime(t *testing.T) {
	c := newClock()
	i, forger := newIssuer(t, "key-1", c.now), newIssuer(t, "key-1", c.now)
	ended := func(claims map[string]any) { claims["exp"] = c.now().Add(-15 * time.Minute).Unix() }
	early := func(claims map[string]any) { claims["nbf"] = c.now().Add(15 * time.Minute).Unix() }
	another := func(claims map[string]any) { claims["aud"] = "another" }
	for name, row := range map[string]struct {
		token []byte
		want  bool
	}{
		"expired":                        {i.token(t, ended), true},
		"not valid yet":                  {i.token(t, early), true},
		"expired, for another audience":  {i.token(t, ended, another), false},
		"expired, with a forged key":     {forger.token(t, ended), false},
		"expired, of a pod that is gone": {i.token(t, ended, forPod("web-1", podUID(1))), false},
		"forged":                         {forger.token(t), false},
	} {
		t.Run(name, func(t *testing.T) {
			api := newFakeAPI(t)
			api.addPod("web-0", testUID)
			api.addPod("web-1", podUID(1))
			r := newRig(t, c.now)
			r.set(t, api.watched(t, jwksOf(t, i)))
			gone := r.run(t)
			await(t, api.watching, "the watch")
			api.deletePod(podUID(1))
			await(t, gone, "the callback")
			_, err := r.Verify(t.Context(), row.token, Shown{})
			if !errors.Is(err, identity.ErrUnauthenticated) || errors.Is(err, identity.ErrWrongTime) != row.want {
				t.Errorf("%v", err)
			}
		})
	}
}

// TestWrongTimeOfAReview: an API server accepts a token until the second of its expiry, and then refuses it without a
// reason. In that case, and with TokenReview alone, only the time can be reported.
func TestWrongTimeOfAReview(t *testing.T) {
	c := newClock()
	i := newIssuer(t, "key-1", c.now)
	no := func(r *authv1.TokenReview) { r.Status = authv1.TokenReviewStatus{Error: "invalid bearer token"} }
	for name, row := range map[string]struct {
		expires time.Duration // from now
		want    bool
	}{
		"live":          {time.Minute, false},
		"ends now":      {5 * time.Second, true},
		"within leeway": {-5 * time.Second, true},
		"expired":       {-time.Hour, true},
	} {
		for _, jwks := range [][]byte{nil, jwksOf(t, i)} {
			api := newFakeAPI(t)
			api.setReview(no)
			r := newRig(t, c.now)
			r.set(t, api.cluster(t, jwks))
			_, err := r.Verify(t.Context(), i.token(t, func(claims map[string]any) {
				claims["exp"] = c.now().Add(row.expires).Unix()
			}), Shown{})
			if !errors.Is(err, identity.ErrUnauthenticated) || errors.Is(err, identity.ErrWrongTime) != row.want {
				t.Errorf("%s, with keys %t: %v", name, jwks != nil, err)
			}
		}
	}
}

// One of several API servers has a wrong clock, and rejects tokens that the others have made.
func TestAPIServerWithAWrongClock(t *testing.T) {
	c := newClock()
	i := newIssuer(t, "key-1", c.now)
	for says, want := range map[string]bool{
		"[invalid bearer token, service account token is not valid yet]":     true,
		"[invalid bearer token, service account token has expired]":          true,
		"[invalid bearer token, service account token has been invalidated]": false,
	} {
		api := newFakeAPI(t)
		api.setReview(func(r *authv1.TokenReview) { r.Status = authv1.TokenReviewStatus{Error: says} })
		r := newRig(t, c.now)
		r.set(t, api.cluster(t, jwksOf(t, i)))

		_, err := r.Verify(t.Context(), i.token(t), Shown{})
		if !errors.Is(err, identity.ErrUnauthenticated) || errors.Is(err, identity.ErrWrongTime) != want {
			t.Errorf("after %s: got %v, want a rejection that is only about the time: %t", says, err, want)
		}
	}
}
