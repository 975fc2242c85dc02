package kube

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"k8s.io/client-go/util/cert"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
)

// The kubeconfig of main leads to the members' API server. The join edge has either its key or another.
func TestMembersRestoredIntoAJoinedCluster(t *testing.T) {
	const lost = "https://lost.test"
	for name, tc := range map[string]struct {
		setting          string
		issuer, audience string // of main; the pod asks for that audience
		moved            bool
		want             string // the pod's cluster; empty: it is rejected
		edgeRejects      bool
	}{
		"old name":                   {"main", testIssuer, testAudience, true, "", true},
		"old name, another issuer":   {"main", lost, testAudience, true, "edge", false},
		"on hosts, another audience": {"main", testIssuer, "other", true, "main", false},
		"new name":                   {"edge", testIssuer, testAudience, true, "edge", false},
		"new name, another audience": {"edge", testIssuer, "other", true, "", false},
		"new name, both differ":      {"edge", lost, "other", true, "", false},
		"no move":                    {"main", testIssuer, testAudience, false, "main", false},
		"new name, a newer key":      {"edge", testIssuer, testAudience, false, "", false},
	} {
		t.Run(name, func(t *testing.T) {
			c, f := newClock(), newFakeAPI(t)
			signer, kubeconfig := newIssuer(t, "here", c.now), f.kubeconfig(t)
			f.addPod("web-0", testUID)
			f.setReview(agree)
			f.publishToMembers(jwksOf(t, signer))

			edge := f.joined("", jwksOf(t, signer))
			if !tc.moved {
				edge.Credential.JWKS = jwksOf(t, newIssuer(t, "far", c.now))
			}
			r := newRig(t, c.now, func(cfg *Config) { cfg.HomeCluster, cfg.HomeKubeconfig = tc.setting, kubeconfig })
			r.set(t, edge, identity.KubeCluster{
				Name: "main", Issuer: tc.issuer, Audience: tc.audience, JWKSURL: ownKeys, Kubeconfig: kubeconfig,
				TokenReview: true,
			})
			if err := r.ProbeCluster(t.Context(), "main", nil); errors.Is(err, probe.Certain) != tc.moved {
				t.Errorf("the first probe says %v, want a warning at once: %t", err, tc.moved)
			}

			for _, s := range r.Status() {
				twin, found := errors.AsType[*TwinError](s.JWKSFault)
				if found != tc.moved || (found && twin.Survivor != "edge") {
					t.Errorf("%s has the fault %v, want the advice to keep edge: %t", s.Cluster, s.JWKSFault, tc.moved)
				}
				if s.Cluster == "edge" && (s.Unverified != nil) != tc.edgeRejects {
					t.Errorf("edge is unverified because of %v, want a reason: %t", s.Unverified, tc.edgeRejects)
				}
			}

			got := ""
			token := signer.token(t, func(claims map[string]any) { claims["aud"] = []string{tc.audience} })
			claims, err := r.Verify(t.Context(), token, Shown{})
			if err == nil {
				got = claims.Cluster
			}
			if got != tc.want {
				t.Errorf("the pod belongs to %q (%v), want %q", got, err, tc.want)
			}
		})
	}
}

// The members are pods with the old name, and a pod asks for the audience that only main has.
func TestMembersRecognizeAJoinedClusterByItsCA(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	signer, kubeconfig := newIssuer(t, "here", c.now), f.kubeconfig(t)
	keys := jwksOf(t, signer)
	f.addPod("web-0", testUID)
	f.setReview(agree)
	f.publishToMembers(keys)
	otherCA, _, err := cert.GenerateSelfSignedCertKey("edge.test", nil, nil)
	if err != nil {
		t.Fatal(err)
	}

	for name, tc := range map[string]struct {
		ca, keys []byte // of the join
		issuer   string
		want     error
	}{
		"restored into it":        {f.caPEM(), keys, testIssuer, identity.ErrPrecondition},
		"a clone, another issuer": {f.caPEM(), keys, "https://edge.test", nil},
		"it only shares the CA":   {f.caPEM(), jwksOf(t, newIssuer(t, "far", c.now)), testIssuer, nil},
		"it publishes our keys":   {otherCA, keys, testIssuer, nil},
		"it also lists our CA":    {append(f.caPEM(), otherCA...), keys, testIssuer, nil},
		"it has no CA of its own": {nil, keys, testIssuer, nil},
	} {
		t.Run(name, func(t *testing.T) {
			edge := f.joined("", tc.keys)
			edge.Issuer, edge.Audience, edge.CAPEM = tc.issuer, "of-edge", tc.ca
			r := newRig(t, c.now, func(cfg *Config) {
				cfg.HomeCluster, cfg.HomeKubeconfig, cfg.HomePod = "main", kubeconfig, true
			})
			r.set(t, edge, identity.KubeCluster{
				Name: "main", Issuer: testIssuer, Audience: testAudience, JWKSURL: ownKeys, Kubeconfig: kubeconfig,
				TokenReview: true,
			})

			if _, err := r.Verify(t.Context(), signer.token(t, func(map[string]any) {}),
				Shown{}); !errors.Is(err, tc.want) {
				t.Errorf("got %v, want %v", err, tc.want)
			}
			if s := r.Status()[1]; (s.Unverified == nil) != (tc.want == nil) {
				t.Errorf("%s is unverified because of %v, want a reason: %t", s.Cluster, s.Unverified, tc.want != nil)
			}
		})
	}
}

// The members are pods with the old name, and have just started. No token is involved.
func TestRestoredMembersSignNoRequestAsTheLostCluster(t *testing.T) {
	c, f := newClock(), newFakeAPI(t)
	keys, kubeconfig := jwksOf(t, newIssuer(t, "here", c.now)), f.kubeconfig(t)
	f.publishToMembers(keys)

	for name, tc := range map[string]struct {
		mainIssuer, edgeIssuer string
		edgeKeys               []byte
		moved                  bool
	}{
		"the same issuer":         {testIssuer, testIssuer, keys, true},
		"main had another issuer": {"https://lost.test", testIssuer, keys, true},
		"a clone, another issuer": {testIssuer, "https://edge.test", keys, false},
		"it only shares the CA":   {testIssuer, testIssuer, jwksOf(t, newIssuer(t, "far", c.now)), false},
	} {
		t.Run(name, func(t *testing.T) {
			edge := f.joined("", tc.edgeKeys)
			edge.Issuer = tc.edgeIssuer
			r := newRig(t, c.now, func(cfg *Config) {
				cfg.HomeCluster, cfg.HomeKubeconfig, cfg.HomePod = "main", kubeconfig, true
			})
			r.set(t, edge, identity.KubeCluster{
				Name: "main", Issuer: tc.mainIssuer, Audience: testAudience, JWKSURL: ownKeys, Kubeconfig: kubeconfig,
				TokenReview: true,
			})

			_, err := r.VerifyCertificateRequest(t.Context(), &identity.PodCertificateRequest{
				Cluster: "main", Namespace: "prod", PodName: "web-0", PodUID: testUID,
			})
			if strings.Contains(fmt.Sprint(err), LostClusterGuide) != tc.moved {
				t.Errorf("the request fails with %v, want the guide as the reason: %t", err, tc.moved)
			}
			if err := r.CheckNotMoved(t.Context(), "main"); errors.Is(err, identity.ErrUnavailable) != tc.moved {
				t.Errorf("CheckNotMoved = %v, want ErrUnavailable: %t", err, tc.moved)
			}
		})
	}
}

// The join has the CA, key and issuer of the members' cluster, and its own audience.
func TestMembersKeepTheirClusterBesideAClone(t *testing.T) {
	for name, tc := range map[string]struct {
		here, there bool // which API server has the pod
		refuses     bool // the join's does not answer
		want        error
	}{
		"a clone":           {here: true},
		"restored into it":  {here: true, there: true, want: identity.ErrPrecondition},
		"the join lapsed":   {here: true, refuses: true, want: identity.ErrPrecondition},
		"the pod has ended": {want: identity.ErrPrecondition},
	} {
		t.Run(name, func(t *testing.T) {
			c, home, far := newClock(), newFakeAPI(t), newFakeAPI(t) // all have the same CA
			signer, kubeconfig := newIssuer(t, "here", c.now), home.kubeconfig(t)
			keys, token := jwksOf(t, signer), signer.token(t)
			home.setReview(agree)
			home.publishToMembers(keys)
			if tc.here {
				home.addPod("web-0", testUID)
			}
			if tc.there {
				far.addPod("web-0", testUID)
			}
			edge := far.joined(far.token, keys)
			edge.Audience = "of-edge"
			if tc.refuses {
				edge.Credential.SealedToken = []byte("outdated")
			}
			start := func() *rig {
				r := newRig(t, c.now, func(cfg *Config) {
					cfg.HomeCluster, cfg.HomeKubeconfig, cfg.HomePod = "main", kubeconfig, true
					cfg.OpenToken = func(k *identity.KubeCluster) ([]byte, error) {
						return k.Credential.SealedToken, nil
					}
				})
				r.set(t, edge, identity.KubeCluster{
					Name: "main", Issuer: testIssuer, Audience: testAudience, JWKSURL: ownKeys, Kubeconfig: kubeconfig,
					TokenReview: true,
				})
				return r
			}

			if _, err := start().Verify(t.Context(), token, Shown{}); !errors.Is(err, tc.want) {
				t.Errorf("Verify = %v, want %v", err, tc.want)
			}

			r := start()
			_ = r.ProbeCluster(t.Context(), "main", token) // it warns of the shared key
			if err := r.CheckNotMoved(t.Context(), "main"); (err == nil) != (tc.want == nil) {
				t.Errorf("after a probe, CheckNotMoved = %v, want an error: %t", err, tc.want != nil)
			}
		})
	}
}

// Static keys are those of the lost cluster, and a cluster that relies on token review has none. Only the API server's
// keys, or else the members' own token, say where the kubeconfig leads.
func TestMoveOfAClusterWithoutFetchedKeys(t *testing.T) {
	for name, tc := range map[string]struct {
		restored, allowed bool
		status            int  // of the request for the keys, if it fails
		opaqueToken       bool // the members' own token is no JWT
		publishesOther    bool // the API server does not publish the key that signs
		signsWithOther    bool // the backup does not have the key that signs
	}{
		"restored into the join":       {restored: true},
		"restored, unreadable keys":    {restored: true, status: http.StatusForbidden},
		"restored, no published keys":  {restored: true, status: http.StatusNotFound},
		"restored, rejected token":     {restored: true, status: http.StatusUnauthorized},
		"restored, keys at the issuer": {restored: true, publishesOther: true},
		"restored, a newer key":        {restored: true, signsWithOther: true, status: http.StatusForbidden},
		"it only shares the CA":        {allowed: true},
		"shared CA, unreadable keys":   {allowed: true, status: http.StatusForbidden},
		"shared CA, no published keys": {allowed: true, status: http.StatusNotFound},
		"the API server fails":         {status: http.StatusInternalServerError},
		"nothing tells them apart":     {status: http.StatusForbidden, opaqueToken: true},
	} {
		for _, registration := range []string{"static keys", "token review"} {
			t.Run(name+"/"+registration, func(t *testing.T) {
				c, f := newClock(), newFakeAPI(t)
				lost, edge := newIssuer(t, "main", c.now), newIssuer(t, "edge", c.now)
				home := offline("main", jwksOf(t, lost))
				if registration == "token review" { // Without keys, the cluster needs an issuer that no other has.
					home.JWKS, home.TokenReview, home.Issuer = nil, true, "https://main.example"
				}

				here, issuer := lost, home.Issuer
				if tc.restored {
					here, issuer = edge, testIssuer
				}
				if tc.signsWithOther {
					here = newIssuer(t, "newer", c.now)
				}
				if !tc.opaqueToken {
					f.token = string(here.token(t, func(claims map[string]any) { claims["iss"] = issuer }))
				}

				if tc.publishesOther {
					here = newIssuer(t, "unused", c.now)
				}
				f.publishToMembers(jwksOf(t, here))
				if tc.status != 0 {
					f.jwks = func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(tc.status) }
				}

				home.Kubeconfig = f.kubeconfig(t)
				r := newRig(t, c.now, func(cfg *Config) {
					cfg.HomeCluster, cfg.HomeKubeconfig, cfg.HomePod = "main", home.Kubeconfig, true
				})
				r.set(t, f.joined("", jwksOf(t, edge)), home)

				want := identity.ErrUnavailable
				if tc.allowed {
					want = nil
				}
				err := r.CheckNotMoved(t.Context(), "main")
				if !errors.Is(err, want) {
					t.Errorf("CheckNotMoved = %v, want %v", err, want)
				}
				if detected := tc.restored && tc.status == 0; errors.Is(err, ErrMoved) != detected {
					t.Errorf("CheckNotMoved = %v, want a detected move: %t", err, detected)
				}
			})
		}
	}
}
