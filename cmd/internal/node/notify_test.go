package node

import (
	"os"
	"strconv"
	"testing"
)

func TestOnlyAUnitsOwnProcessNotifies(t *testing.T) {
	t.Setenv("NOTIFY_SOCKET", t.TempDir()+"/notify")
	own, parent := strconv.Itoa(os.Getpid()), strconv.Itoa(os.Getppid())
	for pid, want := range map[string]bool{"": true, own: true, parent: false} {
		t.Setenv("SYSTEMD_EXEC_PID", pid)
		if got := ownNotifier(nil) != nil; got != want {
			t.Errorf("with SYSTEMD_EXEC_PID=%s it notifies: %t, want %t", pid, got, want)
		}
	}
}
