package kube

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
)

func TestProbeVerifiesTheMembersOwnToken(t *testing.T) {
	c := newClock()
	signer, r := newIssuer(t, "k1", c.now), newRig(t, c.now)
	r.set(t, offline("home", jwksOf(t, signer)))
	for want, token := range map[string][]byte{
		"<nil>":             signer.token(t, forMembers),
		`(key "k1")`:        newIssuer(t, "k1", c.now).token(t, forMembers),
		`(key "k2")`:        newIssuer(t, "k2", c.now).token(t, forMembers),
		"is not registered": signer.token(t, forMembers, from("https://other.example.org")),
		"is invalid":        []byte("no token"),
		"static keys":       nil,
	} {
		err := r.ProbeCluster(t.Context(), "home", token)
		if !strings.Contains(fmt.Sprint(err), want) || errors.Is(err, probe.NotVerified) != (token == nil) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestProbeDoesNotDelayANewKey(t *testing.T) {
	c, keys := newClock(), newKeyServer(t)
	old, fresh, r := newIssuer(t, "k1", c.now), newIssuer(t, "k2", c.now), newRig(t, c.now)
	keys.publish(jwksOf(t, old))
	r.set(t, keys.cluster("home"))
	for range 2 {
		c.add(time.Minute)
		if err := r.ProbeCluster(t.Context(), "home", nil); err != nil {
			t.Fatal(err)
		}
	}
	keys.publish(jwksOf(t, fresh))
	if _, err := r.Verify(t.Context(), fresh.token(t)); err != nil {
		t.Errorf("just after a probe, got %v, want the new key to be fetched", err)
	}
	keys.publish([]byte("<html>"))
	c.add(time.Minute)
	if err := r.ProbeCluster(t.Context(), "home", nil); !strings.Contains(fmt.Sprint(err), "not a JWKS") {
		t.Errorf("got %v, want the broken endpoint", err)
	}
}

func TestProbeOfARejectedKubeconfig(t *testing.T) {
	c, api := newClock(), newFakeAPI(t)
	r, path := newRig(t, c.now), api.kubeconfig(t)
	signer := newIssuer(t, "k1", c.now)
	k := offline("home", jwksOf(t, signer))
	k.Kubeconfig, k.TokenReview = path, true
	r.set(t, k)
	api.setReview(agree)
	probeWith := func(code int) (version string) {
		api.setRefuse("rights", code)
		err := r.ProbeCluster(t.Context(), "home", nil)
		if !errors.Is(err, identity.ErrUnavailable) ||
			errors.Is(err, probe.Rejected) != (code == http.StatusUnauthorized) {
			t.Fatalf("HTTP %d gives %v, want a failure, and a rejection only for 401", code, err)
		}
		return r.CredentialVersion("home")
	}

	before := probeWith(http.StatusInternalServerError)
	if probeWith(http.StatusUnauthorized) != before {
		t.Error("the rejection changed the version, so the probe would not pause")
	}

	if _, err := r.Verify(t.Context(), signer.token(t)); err != nil {
		t.Fatalf("real work fails during the pause: %v", err)
	}
	if r.CredentialVersion("home") == before {
		t.Error("an accepted request left the version as it was, so the warning would stay")
	}

	before = probeWith(http.StatusUnauthorized)
	if err := os.Chtimes(path, time.Time{}, time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}
	if r.CredentialVersion("home") == before {
		t.Error("a new kubeconfig left the version as it was, so the warning would stay")
	}
}

func TestProbeOfKeysTellsARejectionFromAMissingPermission(t *testing.T) {
	for code, cure := range map[int]string{http.StatusUnauthorized: "Renew them", http.StatusForbidden: "ClusterRole"} {
		r, api, k := newRig(t, newClock().now), newFakeAPI(t), offline("home", nil)
		api.mu.Lock()
		api.jwks = func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(code) }
		api.mu.Unlock()
		k.Kubeconfig, k.JWKSURL = api.kubeconfig(t), api.URL+"/openid/v1/jwks"
		r.set(t, k)

		err := r.ProbeCluster(t.Context(), "home", nil)
		rejected := code == http.StatusUnauthorized
		if !strings.Contains(fmt.Sprint(err), cure) || errors.Is(err, probe.Rejected) != rejected {
			t.Errorf("HTTP %d gives %v, want %q, and a rejection: %t", code, err, cure, rejected)
		}
	}
}
