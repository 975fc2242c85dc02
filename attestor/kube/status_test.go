package kube

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/identity"
)

// awaitUnverified waits until the only cluster's Status.Unverified contains want. An empty want means no error.
func (r *rig) awaitUnverified(t *testing.T, want string) {
	t.Helper()
	for limit := time.Now().Add(deadline); ; time.Sleep(time.Millisecond) {
		err := r.Status()[0].Unverified
		if want == "" && err == nil || want != "" && err != nil && strings.Contains(err.Error(), want) {
			return
		}
		if time.Now().After(limit) {
			t.Fatalf("%v; want %q", err, want)
		}
	}
}

// Status reports that tokens cannot be verified before any pod presents one.
func TestStatusBeforeAnyToken(t *testing.T) {
	signer := newIssuer(t, "key-1", time.Now)
	api := newFakeAPI(t)
	api.publish(t, testIssuer, signer)
	api.setReview(agree)
	api.addPod("web-0", testUID)
	k := identity.KubeCluster{
		Name: "east", Issuer: testIssuer, Audience: testAudience, Kubeconfig: api.kubeconfig(t), TokenReview: true,
	}
	often := func(c *Config) { c.RefreshInterval = 10 * time.Millisecond }

	r := newRig(t, time.Now, often)
	r.set(t, k)
	r.run(t)
	r.awaitUnverified(t, "")
	for _, c := range []struct {
		refuse string
		code   int
		says   string
	}{
		{"review", http.StatusForbidden, "system:auth-delegator"},
		{"rights", http.StatusUnauthorized, "Renew them"},
		{"rights", http.StatusInternalServerError, "Check that the API server is up"},
	} {
		api.setRefuse(c.refuse, c.code)
		r.awaitUnverified(t, c.says)
		api.setRefuse(c.refuse, 0)
		r.awaitUnverified(t, "")
	}
	api.setRefuse("rights", http.StatusForbidden) // a forbidden access review proves nothing
	if _, err := r.Verify(t.Context(), signer.token(t), Shown{}); err != nil {
		t.Error(err)
	}
	r.awaitUnverified(t, "")
	if got := r.Status()[0].Issuer; got != testIssuer {
		t.Errorf("the API server's issuer is %q", got)
	}

	// A kubeconfig that is not there, until it is.
	path := filepath.Join(t.TempDir(), "kubeconfig")
	k.Kubeconfig = path
	r = newRig(t, time.Now, often)
	if err := r.SetClusters([]identity.KubeCluster{k}); err == nil {
		t.Error("a kubeconfig that is not there is no fault")
	}
	r.run(t)
	r.awaitUnverified(t, "must exist on each member")
	raw, err := os.ReadFile(api.kubeconfig(t))
	if err == nil {
		err = os.WriteFile(path, raw, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	api.setRefuse("rights", 0)
	r.awaitUnverified(t, "")
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	for limit := time.Now().Add(deadline); ; time.Sleep(time.Millisecond) {
		if s := r.Status()[0]; s.APIFault != nil &&
			strings.Contains(s.APIFault.Error(), "until it restarts") && s.Unverified == nil {
			break
		}
		if time.Now().After(limit) {
			t.Fatalf("a kubeconfig that went: %+v", r.Status())
		}
	}
}

// The pods' tokens reveal a wrong registration. Forged tokens do not affect the status.
func TestStatusByTokens(t *testing.T) {
	c := newClock()
	signer := newIssuer(t, "key-1", c.now)
	r := newRig(t, c.now)
	r.set(t, offline("east", jwksOf(t, signer)))
	refused := func(token []byte) {
		t.Helper()
		if _, err := r.Verify(t.Context(), token, Shown{}); !errors.Is(err, identity.ErrUnauthenticated) {
			t.Fatalf("%v", err)
		}
	}
	vault := func(c map[string]any) { c["aud"] = []string{"vault"} }
	refused(newIssuer(t, "key-1", c.now).token(t, vault))
	refused(newIssuer(t, "key-2", c.now).token(t))
	r.awaitUnverified(t, "")
	refused(signer.token(t, vault))
	r.awaitUnverified(t, `for audience "vault", but the cluster is registered for "countersign"`)
	if _, err := r.Verify(t.Context(), signer.token(t), Shown{}); err != nil {
		t.Fatal(err)
	}
	r.awaitUnverified(t, "")
	refused(signer.token(t, vault)) // one pod of many
	r.awaitUnverified(t, "")
	c.add(20 * time.Minute)
	refused(signer.token(t, vault))
	r.awaitUnverified(t, "vault")
	c.add(2 * time.Hour)
	r.awaitUnverified(t, "")
	refused(signer.token(t, from(newIssuerURL)))
	r.awaitUnverified(t, newIssuerURL)

	r.set(t, offline("east", jwksOf(t, newIssuer(t, "key-0", c.now)))) // the cluster's keys before a rotation
	c.add(2 * time.Hour)
	// an agent affects only its own cluster
	for _, step := range []struct{ cluster, says string }{{"west", ""}, {"east", "Kubernetes cluster has new keys"}} {
		if _, err := r.Verify(t.Context(),
			signer.token(t), byAgentOf(step.cluster)); !errors.Is(err, identity.ErrUnauthenticated) {
			t.Fatal(err)
		}
		r.awaitUnverified(t, step.says)
	}
}

func TestOnlyASignatureOrAnAgentAttributesARejectedToken(t *testing.T) {
	c := newClock()
	signer, forger := newIssuer(t, "key-1", c.now), newIssuer(t, "key-2", c.now)
	r := newRig(t, c.now)
	r.set(t, offline("east", jwksOf(t, signer)))
	vault := func(c map[string]any) { c["aud"] = []string{"vault"} }

	for _, row := range []struct {
		name  string
		token []byte
		shown Shown
		want  string
	}{
		{"a forgery", forger.token(t), Shown{}, ""},
		{"a forgery for another audience", forger.token(t, vault), Shown{}, ""},
		{"an accepted token", signer.token(t), Shown{}, ""},
		{"another audience", signer.token(t, vault), Shown{}, "east"},
		{"another issuer", signer.token(t, from(newIssuerURL)), Shown{}, "east"},
		{"an agent's token with a new key", forger.token(t), byAgentOf("east"), "east"},
	} {
		if _, err := r.Verify(t.Context(), row.token, row.shown); RejectedOf(err) != row.want {
			t.Errorf("%s: the error %v counts for the cluster %q, want %q", row.name, err, RejectedOf(err), row.want)
		}
	}
}

// Without keys, a member cannot tell a cluster's rejected token from a forgery with that cluster's issuer.
func TestATokenThatFailsItsReviewCountsOnlyIfItsSignatureIsKnown(t *testing.T) {
	c := newClock()
	signer, api := newIssuer(t, "key-1", c.now), newFakeAPI(t)
	api.publish(t, testIssuer, signer)
	api.setReview(func(review *authv1.TokenReview) { review.Status.Error = "invalid bearer token" })

	for want, keys := range map[string][]byte{"east": jwksOf(t, signer), "": nil} {
		r := newRig(t, c.now)
		r.set(t, api.cluster(t, keys))
		_, err := r.Verify(t.Context(), signer.token(t), Shown{})
		if !errors.Is(err, identity.ErrUnauthenticated) || RejectedOf(err) != want {
			t.Errorf("the error %v counts for the cluster %q, want a rejection for %q", err, RejectedOf(err), want)
		}
	}
}

func TestTry(t *testing.T) {
	signer := newIssuer(t, "key-1", time.Now)
	api := newFakeAPI(t)
	api.publish(t, testIssuer, signer)
	of := func(edit func(*identity.KubeCluster)) identity.KubeCluster {
		k := identity.KubeCluster{
			Name: "east", Issuer: testIssuer, Audience: testAudience, Kubeconfig: api.kubeconfig(t),
		}
		edit(&k)
		return k
	}
	review := of(func(k *identity.KubeCluster) { k.TokenReview = true })
	held := of(func(k *identity.KubeCluster) { k.JWKS = jwksOf(t, signer) })
	absent := filepath.Join(t.TempDir(), "absent")
	for _, c := range []struct {
		name         string
		k            identity.KubeCluster
		refuse       string
		code         int
		unusable, of string // what the error, and what a warning says
	}{
		{name: "TokenReview", k: review},
		{"TokenReview that it may not ask for", review, "review", 403, "auth-delegator", ""},
		{"credentials that are refused", review, "list pods", 401, "Renew them", ""},
		{"an API server that says nothing of rights", review, "rights", 404, "", ""},
		{"an account that may not list pods", review, "list pods", 403, "", ""},
		{"what answers is no API server", review, "list pods", 404, "asking for a pod", ""},
		{
			"no kubeconfig for TokenReview",
			of(func(k *identity.KubeCluster) { k.TokenReview, k.Kubeconfig = true, absent }), "", 0, "absent", "",
		},
		{name: "held keys", k: held},
		{"held keys, and an API server that is not up yet", held, "list pods", 500, "", "pods cannot be looked up"},
		{
			"held keys, and a kubeconfig that is not there yet",
			of(func(k *identity.KubeCluster) { k.JWKS, k.Kubeconfig = jwksOf(t, signer), absent }), "", 0, "", "absent",
		},
		{
			"keys that cannot be fetched yet", of(func(k *identity.KubeCluster) { k.JWKSURL = ownKeys }), "jwks", 403,
			"", "no token can be verified yet",
		},
		{
			"another issuer", of(func(k *identity.KubeCluster) { k.TokenReview, k.Issuer = true, newIssuerURL }), "", 0,
			"", "reports issuer " + testIssuer,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.refuse != "" {
				api.setRefuse(c.refuse, c.code)
				defer api.setRefuse(c.refuse, 0)
			}
			warnings, err := newRig(t, time.Now).Try(t.Context(), c.k)
			if (err == nil) != (c.unusable == "") || err != nil && !strings.Contains(err.Error(), c.unusable) {
				t.Errorf("%v; want one that says %q", err, c.unusable)
			}
			if said := strings.Join(warnings, "\n"); (said == "") != (c.of == "") || !strings.Contains(said, c.of) {
				t.Errorf("warned %q; want %q", said, c.of)
			}
		})
	}
}

func byAgentOf(cluster string) Shown { return Shown{Agent: &identity.Agent{KubeCluster: cluster}} }
