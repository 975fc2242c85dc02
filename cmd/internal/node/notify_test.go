package node

import (
	"os"
	"strconv"
	"testing"
)

func TestOnlyAUnitsOwnProcessNotifies(t *testing.T) {
	t.Setenv("NOTIFY_SOCKET", t.TempDir()+"/notify")
	for pid, want := range map[string]bool{"": true, strconv.Itoa(os.Getpid()): true, strconv.Itoa(os.Getppid()): false} {
		t.Setenv("SYSTEMD_EXEC_PID", pid)
		if got := ownNotifier(nil) != nil; got != want {
			t.Errorf("with SYSTEMD_EXEC_PID=%s it notifies: %t, want %t", pid, got, want)
		}
	}
}
