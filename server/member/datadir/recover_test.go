package datadir

import (
	"strings"
	"testing"
)

func TestRecoveringARunningMemberSendsOnlyAPodToTheRestore(t *testing.T) {
	c := serverConfig(t.TempDir())
	running, err := Open(t.Context(), c, bootstrap)
	if err != nil {
		t.Fatal(err)
	}
	defer running.Close()

	for statefulSet, isPod := range map[string]bool{"": false, "countersign": true} {
		c.Kubernetes.StatefulSet = statefulSet
		d, err := At(c)
		if err != nil {
			t.Fatal(err)
		}
		err = d.Recover(c, nil)
		if err == nil || !strings.Contains(err.Error(), "the member is running") ||
			strings.Contains(err.Error(), "backup-kubernetes.md") != isPod {
			t.Errorf("got %v, want a refusal that speaks of Kubernetes: %t", err, isPod)
		}
	}
}
