//go:build integration

package process

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// The upstream cluster activates ML-DSA without a downstream cluster, whose admin then follows the printed advice.
func TestLateDownstreamClusterFollowsToPostQuantum(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	const prefix = "spiffe://" + harness.TrustDomain
	change := []string{"bundle", "rotate", "--algorithm", "ml-dsa-65", "--accept"}
	for name, goOn := range map[string][]string{
		"ignored":   {"bundle", "change", "--kind", "x509", "--ignore", prefix + "/below"},
		"emergency": {"authority", "taint", "--now"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			above := harness.NewWorld(t, 1, longerLives)
			aboveAgent := above.Agent()
			above.CreateEntry(append(above.OnlyAgent(), "--id", prefix+"/below", "--downstream")...)
			below := harness.NewWorld(t, 1, longerLives+fmt.Sprintf(
				"ca: {upstream: {countersign: {servers: [%q], socket: %q}}}\n",
				above.Members[0].Address, aboveAgent.Socket))
			below.CreateEntry(append(harness.UIDSelectors(), "--id", prefix+"/workload")...)
			belowAgent := below.Agent()
			up, down := &harness.Rotation{World: above}, &harness.Rotation{World: below}

			above.MustAdmin(change...)
			up.Reaches("x509", "the new root is published", harness.Phase("activate"))
			above.MustAdmin(goOn...)
			down.Reaches("x509", "the cluster below is stuck", func(s harness.RotationStatus) bool {
				return s.Phase == "prepare" && strings.Contains(s.Problem, "--algorithm ml-dsa-65")
			})
			if name == "ignored" { // the old root then leaves the bundle above
				up.Reaches("x509", "the cluster above is done", harness.Phase("done"))
			}

			if out := below.MustAdmin(change...); strings.Contains(out, "Problem:") {
				t.Errorf("the cure prints %s, want no problem", out)
			}
			down.Reaches("x509", "the cluster below is done", harness.Phase("done"))
			up.Reaches("x509", "the cluster above is done", harness.Phase("done"))
			err := harness.VerifyUnder(t, harness.X509Of(t, below.Ctx, belowAgent), above.BundleRoots()...)
			if err != nil {
				t.Errorf("an SVID of the cluster below does not verify above: %v", err)
			}
			err = harness.VerifyUnder(t, harness.X509Of(t, above.Ctx, aboveAgent), below.BundleRoots()...)
			if err != nil {
				t.Errorf("an SVID of the cluster above does not verify below: %v", err)
			}
		})
	}
}

func hasActivated(s harness.RotationStatus) bool { return s.Phase == "revoke" || s.Phase == "done" }

// A downstream cluster that holds the ML-DSA root back delays the change, and no other rotation.
func TestOnlyAChangeWaitsForADownstreamClusterToFollow(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	above := harness.NewWorld(t, 1, longerLives)
	agent := above.Agent()
	above.CreateEntry(append(above.OnlyAgent(), "--id", "spiffe://"+harness.TrustDomain+"/below", "--downstream")...)
	below := harness.NewWorld(t, 1, longerLives+fmt.Sprintf(
		"ca: {upstream: {countersign: {servers: [%q], socket: %q}}}\n", above.Members[0].Address, agent.Socket))
	up := &harness.Rotation{World: above}
	waitsForBelow := func(s harness.RotationStatus) bool {
		return s.Phase == "activate" && len(s.Gate.Waiting) == 1 &&
			strings.Contains(s.Gate.Waiting[0].Because, "has not changed to ML-DSA")
	}

	change := []string{"bundle", "rotate", "--algorithm", "ml-dsa-65", "--accept"}
	above.MustAdmin(change...)
	up.Reaches("x509", "the change waits for the cluster below", waitsForBelow)
	above.MustAdmin("bundle", "rotate", "--kind", "jwt")
	up.Reaches("jwt", "the next classical JWT key signs", hasActivated)
	up.Reaches("x509", "the change still waits", waitsForBelow)

	below.MustAdmin(change...)
	up.Reaches("x509", "the ML-DSA root signs", hasActivated)
}

func TestWarningAboutAKeyFromBelowEndsWithItsCure(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	above := harness.NewWorld(t, 1, "")
	agent := above.Agent()
	above.CreateEntry(append(above.OnlyAgent(), "--id", "spiffe://"+harness.TrustDomain+"/below", "--downstream")...)
	below := harness.NewWorld(t, 1, fmt.Sprintf("ca: {upstream: {countersign: {servers: [%q], socket: %q}}}\n",
		above.Members[0].Address, agent.Socket))
	warns := func(w *harness.World, words string, want bool) {
		t.Helper()
		w.Eventually(fmt.Sprintf("check says %q = %t", words, want), func() error {
			got := w.Countersign(nil, "check", "-o", "json", "--socket", w.Members[0].Socket)
			if got.Out == "" || strings.Contains(got.Out, words) != want {
				return fmt.Errorf("got %+v", got)
			}
			return nil
		})
	}

	above.MustAdmin("bundle", "rotate", "--algorithm", "ml-dsa-65", "--accept")
	warns(below, "has an ML-DSA x509 authority", true)
	below.MustAdmin("bundle", "rotate", "--kind", "jwt", "--algorithm", "ml-dsa-65", "--accept")
	warns(above, "has an ML-DSA JWT authority", true)
	above.MustAdmin("bundle", "rotate", "--kind", "jwt", "--algorithm", "ml-dsa-65", "--accept")
	warns(above, "has an ML-DSA JWT authority", false)

	// Both keys sign in the end, and each cluster has the other's.
	up, down := &harness.Rotation{World: above}, &harness.Rotation{World: below}
	for signer, verifier := range map[*harness.Rotation]*harness.Rotation{up: down, down: up} {
		kid := signer.Reaches("jwt", "the ML-DSA key signs", hasActivated).NewAuthority
		if out := verifier.MustAdmin("bundle", "show", "-o", "json"); !strings.Contains(out, kid) {
			t.Errorf("the other cluster's bundle is %s, want it to have the key %s", out, kid)
		}
	}
}
