package kube

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/flowcontrol"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
)

// vaultRig has the cluster east, which is registered without TokenReview, and settings that accept all its tokens.
type vaultRig struct {
	*rig
	t        *testing.T
	clock    *clock
	api      *fakeAPI
	signer   *issuer
	east     identity.KubeCluster
	settings vaultlogin.Settings
}

func newVaultRig(t *testing.T) *vaultRig {
	c := newClock()
	r := &vaultRig{rig: newJoinedRig(t, c), t: t, clock: c, api: newFakeAPI(t), signer: newIssuer(t, "one", c.now)}
	r.settings = vaultlogin.Settings{Audiences: map[string][]string{"east": {"vault"}}, AccountTokens: []string{"east"}}
	r.api.publish(t, testIssuer, r.signer)
	r.api.setReview(func(tr *authv1.TokenReview) {
		agree(tr)
		if _, err := parseToken([]byte(tr.Spec.Token)); err != nil {
			tr.Status.User.Extra = nil
		}
	})
	r.east = r.api.cluster(t, jwksOf(t, r.signer))
	r.east.TokenReview = false
	r.set(t, r.east)
	return r
}

func (r *vaultRig) want(token []byte, sentinel error, words string) vaultlogin.Restriction {
	r.t.Helper()
	_, restriction, err := r.VerifyForVault(r.t.Context(), string(token), r.settings)
	if !errors.Is(err, sentinel) || !strings.Contains(fmt.Sprint(err), words) {
		r.t.Errorf("VerifyForVault = %v, want %v with %q", err, sentinel, words)
	}
	noLeak(r.t, fmt.Sprint(err), token)
	return restriction
}

func (r *vaultRig) wantReviews(n int64) {
	r.t.Helper()
	if got := r.api.reviews.Load(); got != n {
		r.t.Errorf("the API server got %d reviews, want %d", got, n)
	}
}

func forVault(c map[string]any) { c["aud"] = []string{"vault"} }

func withoutPod(c map[string]any) {
	delete(kubeClaim(c), "pod")
	delete(kubeClaim(c), "node")
}

func TestVaultTokensCountOnlyWithTheirSettings(t *testing.T) {
	type edits = []func(map[string]any)
	for name, c := range map[string]struct {
		edits edits
		want  vaultlogin.Restriction
		needs string
	}{
		"audience": {edits{forVault}, vaultlogin.FurtherAudience, "add the audience to vault_api.kube_audiences"},
		"account":  {edits{withoutPod}, vaultlogin.AccountToken, "add the cluster to vault_api.kube_account_tokens"},
		"both":     {edits{forVault, withoutPod}, vaultlogin.AccountToken, "kube_audiences and the cluster to"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newVaultRig(t)
			token := r.signer.token(t, c.edits...)
			if got := r.want(token, nil, ""); got != c.want {
				t.Errorf("restriction = %v, want %v", got, c.want)
			}

			// From here on, the token and its review are cached.
			r.settings.Audiences, r.settings.AccountTokens = map[string][]string{"west": {"vault"}}, []string{"west"}
			r.want(token, identity.ErrUnauthenticated, c.needs)
			if fault := r.Status()[0].Unverified; fault != nil {
				t.Errorf("a Vault client has changed the cluster's status: %v", fault)
			}
			if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnauthenticated) {
				t.Errorf("Verify = %v, want a rejection", err)
			}
			if claims, _ := r.namedPod(t.Context(), byAgentOf("east").Agent, "", token); claims != nil {
				t.Errorf("the token proves the terminating pod %+v", claims)
			}
			if got := r.want(r.signer.token(t), nil, ""); got != vaultlogin.Unrestricted {
				t.Errorf("an ordinary token has the restriction %v", got)
			}
			r.wantReviews(1)
		})
	}
}

func TestVaultRejectsBeforeAnyReview(t *testing.T) {
	r := newVaultRig(t)
	tooLate := r.clock.now().Add(time.Hour + time.Second).Unix()
	for words, token := range map[string][]byte{
		"at most 1h":       r.signer.token(t, withoutPod, func(c map[string]any) { c["exp"] = tooLate }),
		"no time of issue": r.signer.token(t, withoutPod, func(c map[string]any) { delete(c, "iat") }),
		"in the future":    r.signer.token(t, withoutPod, func(c map[string]any) { c["iat"] = tooLate }),
		"expired":          r.signer.token(t, forVault, func(c map[string]any) { c["exp"] = 1 }),
		"1.30":             r.signer.token(t, forVault, func(c map[string]any) { delete(kubeClaim(c), "node") }),
		"not bound":        r.signer.token(t, forPod("", "")),
		`"registry"`:       r.signer.token(t, func(c map[string]any) { c["aud"] = "registry" }),
		"not signed":       newIssuer(t, "one", r.clock.now).token(t, forVault),
	} {
		r.want(token, identity.ErrUnauthenticated, words)
	}
	r.want([]byte("hvs.a-token-that-Vault-issued"), identity.ErrInvalid, "not a JWT")
	r.wantReviews(0)
}

func TestVaultTokensNeedAReview(t *testing.T) {
	for _, edit := range []func(map[string]any){forVault, withoutPod} {
		r := newVaultRig(t)
		token, joined := r.signer.token(t, edit), r.api.joined(r.api.token, r.east.JWKS)
		joined.Name = "east"
		r.api.setRefuse("review", http.StatusInternalServerError)
		for _, k := range []identity.KubeCluster{offline("east", r.east.JWKS), r.east, joined} {
			r.set(t, k)
			r.want(r.signer.token(t), nil, "")
			r.want(token, identity.ErrUnavailable, "TokenReview")
		}

		r.api.setRefuse("review", 0)
		r.want(token, nil, "")
	}
}

func TestVaultCachesOnlyTheReview(t *testing.T) {
	r := newVaultRig(t)
	account, pod := r.signer.token(t, withoutPod), r.signer.token(t, forVault)
	r.want(account, nil, "")
	r.want(pod, nil, "")
	r.clusters.Load().all[0].api.pods.remove(testUID)
	r.want(pod, identity.ErrUnauthenticated, "is gone")

	r.api.setReview(func(tr *authv1.TokenReview) { tr.Status.Error = `serviceaccounts "web" not found` })
	r.clock.add(9 * time.Second)
	r.want(account, nil, "")
	r.clock.add(time.Second)
	r.want(account, identity.ErrUnauthenticated, "rejected the token")
	r.want(account, identity.ErrUnauthenticated, "rejected the token")
	r.wantReviews(3)

	r.api.setReview(agree) // it names a pod
	r.want(r.signer.token(t, withoutPod), identity.ErrUnauthenticated, "pod name")
}

func TestVaultReviewsHaveTheirOwnBudget(t *testing.T) {
	r := newVaultRig(t)
	r.set(t, r.api.joined(r.api.token, r.east.JWKS))
	api, token := r.joinedAPI("edge"), r.signer.token(t)
	api.vaultReviews.budget.AllowN(r.clock.now(), vaultReviewBurst)
	r.want(token, identity.ErrExhausted, "per second")
	if _, err := r.Verify(t.Context(), token, Shown{}); err != nil {
		t.Errorf("Verify = %v, although only the Vault port's budget is used up", err)
	}
	r.wantReviews(1)

	var err error
	api.joined.client.review, err = rest.NewRESTClient(api.joined.client.host, "/apis/authentication.k8s.io/v1",
		rest.ClientContentConfig{
			GroupVersion: authv1.SchemeGroupVersion, Negotiator: reviewNegotiator(t),
		}, flowcontrol.NewFakeNeverRateLimiter(), api.joined.client.http)
	if err != nil {
		t.Fatal(err)
	}
	r.clock.add(time.Second)
	r.want(token, nil, "")
	r.wantReviews(2)
}

func TestForgedTokensLeaveReviewsForRealOnes(t *testing.T) {
	r := newVaultRig(t)
	r.set(t, r.api.cluster(t, nil)) // only the review decides
	api, forger := r.clusters.Load().all[0].api, newIssuer(t, "one", r.clock.now)
	if err := api.own.refresh(t.Context()); err != nil {
		t.Fatal(err)
	}

	r.api.setReview(func(tr *authv1.TokenReview) { tr.Status.Error = "invalid signature" })
	api.vaultReviews.budget.AllowN(r.clock.now(), vaultReviewBurst-vaultReviewReserve-1)
	r.want(forger.token(t), identity.ErrUnauthenticated, "rejected the token")
	r.want(forger.token(t, forVault), identity.ErrExhausted, "per second")

	r.api.setReview(agree)
	r.want(r.signer.token(t, forVault), nil, "")
	r.wantReviews(2)
}

func reviewNegotiator(t *testing.T) runtime.ClientNegotiator {
	scheme := runtime.NewScheme()
	if err := authv1.AddToScheme(scheme); err != nil {
		t.Fatal(err)
	}
	codecs := serializer.NewCodecFactory(scheme).WithoutConversion()
	return runtime.NewClientNegotiator(codecs, authv1.SchemeGroupVersion)
}

// The token for west's API server must not reach east's, even if east publishes west's key.
func TestVaultTokenIsNotSentToAnotherCluster(t *testing.T) {
	for _, issuer := range []string{testIssuer, "https://west.example.org"} {
		r := newVaultRig(t)
		other := newIssuer(t, "two", r.clock.now)
		west, token := offline("west", jwksOf(t, other)), other.token(t, forVault, from(issuer))
		west.Issuer = issuer
		r.set(t, r.east, west)
		r.want(token, identity.ErrUnauthenticated, `cluster "west" should log in`)

		r.east.JWKS = jwksOf(t, r.signer, other)
		r.set(t, r.east, west)
		r.want(token, identity.ErrUnauthenticated, "")
		r.wantReviews(0)
		r.want(r.signer.token(t, forVault), nil, "")
	}
}

// East must not get west's token by publishing west's new key before that key is registered.
func TestVaultTokenIsNotSentElsewhereAfterAKeyChange(t *testing.T) {
	const westIssuer = "https://west.example.org"
	r, westAPI := newVaultRig(t), newFakeAPI(t)
	oldKey, newKey := newIssuer(t, "old", r.clock.now), newIssuer(t, "new", r.clock.now)
	westAPI.publish(t, westIssuer, oldKey, newKey)
	west := westAPI.cluster(t, jwksOf(t, oldKey))
	west.Name, west.Issuer = "west", westIssuer

	r.east.JWKS = jwksOf(t, r.signer, newKey)
	r.api.publish(t, "https://alias.example.org", r.signer, newKey)
	r.set(t, r.east, west)
	r.want(newKey.token(t, forVault, from("https://alias.example.org")), identity.ErrPrecondition, "share a signing")
	r.wantReviews(0)
}

// One cluster can be registered twice, with two audiences. Only a further audience needs a signing key of its own.
func TestVaultAcceptsTheOwnAudienceOfASharedKey(t *testing.T) {
	r := newVaultRig(t)
	again := offline("again", r.east.JWKS)
	again.Audience = "second"
	r.set(t, r.east, again)

	r.want(r.signer.token(t), nil, "")
	r.want(r.signer.token(t, forVault), identity.ErrUnauthenticated, "signing key of its own")
}
