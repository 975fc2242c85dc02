//go:build integration

package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestReadmittedAgent evicts an agent that attests again by itself. The SVIDs that it has handed out end, so it must
// replace them, also if it is of the last release.
func TestReadmittedAgent(t *testing.T) {
	t.Parallel()
	commits := map[string]string{"this version": "", "the last release": harness.LastCommit}
	for name, commit := range commits {
		t.Run(name, func(t *testing.T) {
			var release string
			if commit != "" { // a first build can take longer than the world's time limit
				release = harness.BuildRelease(t, commit)
			}
			ca := newPKI(t, t.TempDir(), "nodes")
			w := harness.WorldOf(t, 1, "x509pop: {ca_file: "+ca.file+"}\n")
			a := popAgent(w, ca, "pop", "node-7")
			if release != "" {
				a.Stop()
				var err error
				a.Process, err = w.Start(a.Name, a.Env(), harness.NewLines(),
					filepath.Join(release, "countersign-agent"), "run", "-c", filepath.Join(a.Dir, "agent.yaml"))
				if err != nil {
					t.Fatal(err)
				}
			}
			harness.UntilReady(t, w.Ctx, a.Process, a.Health)
			w.CreateEntry("-s", fmt.Sprintf("unix:uid:%d", os.Getuid()), "-s", "agent:x509-cn:node-7",
				"--id", "spiffe://"+harness.TrustDomain+"/ops", "--admin-role", "reader")
			admitted := func() error {
				if r := w.Countersign([]string{"SPIFFE_ENDPOINT_SOCKET=" + a.Endpoint()},
					"entry", "list", "--member", w.Members[0].Address); r.Code != 0 {
					return errors.New(r.Errs)
				}
				return nil
			}
			w.Eventually("the admin is admitted", admitted)
			var list struct{ Agents []struct{ ID string } }
			harness.ParseJSON(t, w.MustAdmin("agent", "list", "-o", "json"), &list)
			w.MustAdmin("agent", "evict", list.Agents[0].ID)
			w.Eventually("the admin is admitted again", admitted)
		})
	}
}
