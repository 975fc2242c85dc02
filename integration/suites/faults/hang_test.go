//go:build integration

package faults

import (
	"path/filepath"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/internal/harness"
)

// The leader's writes to one kind of file never return. Another member takes over, and the status says why.
func TestLeaderWithHungDiskStepsAside(t *testing.T) {
	c := harness.NewCare(t, 3, "")
	for _, fault := range []struct{ name, files, says string }{
		{"log", "raft/log.db", "a write to the Raft log has hung"},
		{"state", "state/state.db", "a write to the state has hung"},
		{"audit", "audit/audit-*.jsonl", "audit has been blocked"},
	} {
		c.Status(c.Members[0], "all are well", func(s *harness.ClusterStatus) bool { return s.Healthy })
		sick, others := c.MustLeader()
		paths, err := filepath.Glob(filepath.Join(sick.Dir, "data", fault.files))
		if err != nil || len(paths) == 0 {
			t.Fatalf("%s: %v, %v", fault.files, paths, err)
		}
		tracer, err := c.Inject(c.Ctx, sick.Process, filepath.Join(t.TempDir(), "strace"), paths,
			"write,pwrite64:delay_enter=600s")
		if err != nil {
			t.Fatal(err)
		}
		admin := adminOf(t, sick)
		go admin.CreateEntry(c.Ctx, &adminv1.Entry{ // only a write shows that the state or the audit log hangs
			SpiffeId: "spiffe://" + harness.TrustDomain + "/" + fault.name, Selectors: []string{"k8s:ns:shop"},
		})
		c.Status(others[0], "another member leads", func(s *harness.ClusterStatus) bool {
			return s.LeaderID != "" && s.LeaderID != sick.Name
		})
		c.Run(others[0], 0, "entry create -s k8s:ns:after --id spiffe://"+harness.TrustDomain+"/"+fault.name)
		c.Run(others[0], 1, "cluster status", sick.Name+": ", fault.says)
		tracer.Kill()
	}
}
