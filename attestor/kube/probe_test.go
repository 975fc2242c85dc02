package kube

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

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
	if _, err := r.Verify(t.Context(), fresh.token(t), Shown{}); err != nil {
		t.Errorf("just after a probe, got %v, want the new key to be fetched", err)
	}
	keys.publish([]byte("<html>"))
	c.add(time.Minute)
	if err := r.ProbeCluster(t.Context(), "home", nil); !strings.Contains(fmt.Sprint(err), "not a JWKS") {
		t.Errorf("got %v, want the broken endpoint", err)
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
		if !strings.Contains(fmt.Sprint(err), cure) || errors.Is(err, probe.Rejected) {
			t.Errorf("HTTP %d gives %v, want %q, and no pause", code, err, cure)
		}
	}
}
