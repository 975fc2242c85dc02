package kube

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/identity"
)

func TestPodThatEndsDuringItsTokenReview(t *testing.T) {
	c, api := newClock(), newFakeAPI(t)
	i, r := newIssuer(t, "key-1", c.now), newRig(t, c.now)
	r.set(t, api.cluster(t, jwksOf(t, i)))
	api.setReview(agree)
	if _, err := r.Verify(t.Context(), i.token(t), Shown{}); err != nil {
		t.Fatalf("a running pod: got the error %v, want its token accepted", err)
	}
	api.setReview(func(review *authv1.TokenReview) {
		r.podsOf("east").remove(testUID)
		agree(review)
	})
	for _, when := range []string{"during the review", "before the call"} {
		_, err := r.Verify(t.Context(), i.token(t), Shown{})
		if !errors.Is(err, identity.ErrUnauthenticated) || api.reviews.Load() != 2 {
			t.Errorf("a pod that ended %s: got the error %v after %d reviews in all, want a rejection after 2",
				when, err, api.reviews.Load())
		}
	}
}

func TestCancellingDoesNotSkipTheLookupOfAnUnknownPod(t *testing.T) {
	c, api := newClock(), newFakeAPI(t)
	i, r := newIssuer(t, "key-1", c.now), newRig(t, c.now)
	api.addPod("web-0", testUID)
	api.addPod("web-1", podUID(1))
	r.set(t, api.watched(t, jwksOf(t, i)))
	gone := r.run(t)
	await(t, api.watching, "the watch")
	api.deletePod(podUID(1))
	await(t, gone, "the callback") // so the verifier relies on the watch
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for uid, want := range map[string]error{testUID: nil, podUID(2): identity.ErrUnavailable} {
		if _, err := r.Verify(ctx, i.token(t, forPod("web-0", uid)), Shown{}); !errors.Is(err, want) {
			t.Errorf("pod %s: got the error %v, want %v", uid, err, want)
		}
	}
}

// Without keys, nothing verifies an expired token. Anybody could have written it.
func TestUnverifiedTokenDoesNotRevealWhetherItsPodIsGone(t *testing.T) {
	c, api := newClock(), newFakeAPI(t)
	i := newIssuer(t, "key-1", c.now)
	expired := i.token(t, func(claims map[string]any) { claims["exp"] = c.now().Add(-time.Hour).Unix() })
	for _, jwks := range [][]byte{nil, jwksOf(t, i)} {
		r := newRig(t, c.now)
		r.set(t, api.cluster(t, jwks))
		r.podsOf("east").remove(testUID)
		_, err := r.Verify(t.Context(), expired, Shown{})
		if want := jwks == nil; err == nil || errors.Is(err, identity.ErrWrongTime) != want {
			t.Errorf("got the error %v, want a rejection that blames only the time: %t", err, want)
		}
	}
}

func TestJoinedClusterProvesThePodOfALiveToken(t *testing.T) {
	c, api := newClock(), newFakeAPI(t)
	i, r := newIssuer(t, "key-1", c.now), newJoinedRig(t, c)
	r.set(t, api.joined(api.token, jwksOf(t, i)))
	api.setReview(agree)
	expired := i.token(t, func(claims map[string]any) { claims["exp"] = c.now().Add(-time.Hour).Unix() })
	if _, err := r.Verify(t.Context(), expired,
		Shown{}); !errors.Is(err, identity.ErrWrongTime) || api.reviews.Load() != 0 {
		t.Errorf("an expired token: got the error %v after %d reviews, want the wrong time and no review",
			err, api.reviews.Load())
	}
	if claims, err := r.Verify(t.Context(), i.token(t),
		Shown{}); err != nil || claims == nil || claims.PodUID != testUID {
		t.Errorf("a live token: got %+v and the error %v, want pod %s", claims, err, testUID)
	}
}

func TestEmptyAudienceMatchesNoCluster(t *testing.T) {
	c := newClock()
	i := newIssuer(t, "key-1", c.now)
	for audience, want := range map[string]error{testAudience: nil, "": identity.ErrUnauthenticated} {
		r, east := newRig(t, c.now), offline("east", jwksOf(t, i))
		east.Audience = audience
		r.set(t, east)
		token := i.token(t, func(claims map[string]any) { claims["aud"] = []string{audience} })
		if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, want) {
			t.Errorf("the audience %q: got the error %v, want %v", audience, err, want)
		}
	}
}

func TestProviderMustBeRegistered(t *testing.T) {
	r := newProviderRig(t, nil)
	r.want(t, r.ci.Token(nil), nil, "")
	r.want(t, r.ci.Token(map[string]any{"iss": r.ci.URL + "/other"}), identity.ErrUnauthenticated, "matches no")
}

func TestNewMemberMustShareBothNamespaces(t *testing.T) {
	i, api := newIssuer(t, "key-1", newClock().now), newFakeAPI(t)
	api.setReview(confirmClaims)
	api.addPod("web-0", testUID)
	inProd := i.token(t, forMembers)
	inShop := i.token(t, forMembers, func(claims map[string]any) {
		kubeClaim(claims)["namespace"], claims["sub"] = "shop", "system:serviceaccount:shop:web"
	})
	for name, c := range map[string]struct {
		configured string
		own, shown []byte
		want       error
	}{
		"all in one namespace":            {"prod", inProd, inProd, nil},
		"another namespace is configured": {"shop", inProd, inProd, identity.ErrDenied},
		"this member runs in another":     {"prod", inShop, inProd, identity.ErrDenied},
		"a malformed token":               {"prod", inProd, []byte("x"), identity.ErrInvalid},
	} {
		home := api.home(t, i, func(cfg *HomeConfig) {
			cfg.Namespace = c.configured
			cfg.OwnToken = func() ([]byte, error) { return bytes.Clone(c.own), nil }
		})
		if _, err := home.VerifyMember(t.Context(), c.shown, "web-0"); !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}
