//go:build integration

package process

import (
	"bytes"
	"errors"
	"fmt"
	"testing"

	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestLostSVIDIsRevokedAfterARestart shows why the agent need not save which SVIDs a workload has lost: the member
// finds the others with the same key.
func TestLostSVIDIsRevokedAfterARestart(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	if cluster.StateDir(w.Dir, "agent-1") == "none" {
		t.Skip("there is no /dev/shm: this machine offers no tmpfs to keep SVIDs in")
	}
	const lostID = "spiffe://" + harness.TrustDomain + "/lost"
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/first")...)
	lost := w.CreateEntry(append(harness.UIDSelectors(), "--id", lostID)...)

	// keyOf waits until the workload has so many SVIDs, and returns the public key of the last.
	keyOf := func(count int) (key []byte) {
		w.Eventually(fmt.Sprintf("the workload's number of SVIDs is %d", count), func() error {
			svids, err := workloadapi.FetchX509SVIDs(w.Ctx, workloadapi.WithAddr(a.Endpoint()))
			if err != nil {
				return err
			}
			if len(svids) != count {
				return fmt.Errorf("it is %d", len(svids))
			}
			key = svids[count-1].Certificates[0].RawSubjectPublicKeyInfo
			return nil
		})
		return key
	}

	stolen := keyOf(2)
	w.MustAdmin("entry", "delete", lost)
	keyOf(1)
	a.Stop()
	w.Again(a)
	if !bytes.Equal(keyOf(1), stolen) {
		t.Fatal("the first SVID has another key before the revocation, want the key of the lost one")
	}

	w.MustAdmin("revocation", "create", "--id", lostID)
	w.Eventually("the key is replaced", func() error {
		if bytes.Equal(keyOf(1), stolen) {
			return errors.New("the first SVID still has it")
		}
		return nil
	})
}
