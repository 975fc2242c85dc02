package datadir

import (
	"errors"
	"os"
	"strings"
	"syscall"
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

// A restore deletes every member's volume, so a fault of the lock file must not lead there.
func TestRecoveryInAPodReportsWhyTheLockCannotBeOpened(t *testing.T) {
	c := serverConfig(t.TempDir())
	stopped, err := Open(t.Context(), c, bootstrap)
	if err != nil {
		t.Fatal(err)
	}
	lock := stopped.File("lock")
	if err := errors.Join(stopped.Close(), os.Remove(lock), os.Mkdir(lock, 0o700)); err != nil {
		t.Fatal(err)
	}

	c.Kubernetes.StatefulSet = "countersign"
	d, err := At(c)
	if err != nil {
		t.Fatal(err)
	}
	if err := d.Recover(c, nil); !errors.Is(err, syscall.EISDIR) || strings.Contains(err.Error(), "restore") {
		t.Errorf("got %v, want the cause and no advice to restore", err)
	}
}
