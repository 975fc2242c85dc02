package proxy

import (
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"testing"
)

func TestOwnPIDKeepsVariablesWithDots(t *testing.T) {
	if _, err := os.Stat(bash); err != nil {
		t.Skip("needs bash")
	}
	t.Setenv("WATCHDOG_PID", strconv.Itoa(os.Getpid()))
	t.Setenv("server.port", "80")
	var cmd exec.Cmd
	cmd.Path, cmd.Args = withOwnPID("printenv", []string{"printenv", "server.port", "WATCHDOG_PID"})
	out, err := cmd.Output()
	if err != nil || string(out) != fmt.Sprintf("80\n%d\n", cmd.Process.Pid) {
		t.Errorf("the program has %q (%v), want 80 and its own process ID", out, err)
	}
}
