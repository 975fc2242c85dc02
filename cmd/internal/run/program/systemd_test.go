package program

import (
	"fmt"
	"net"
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

// Run by root, systemd-notify sends in the name of its parent, which is exec.
func TestRelayForwardsMessagesInOurName(t *testing.T) {
	manager := must(net.ListenUnixgram("unixgram", &net.UnixAddr{Net: "unixgram"}))
	defer manager.Close()
	t.Setenv("NOTIFY_SOCKET", manager.LocalAddr().String())
	relay := must(listenNotify(quiet))
	relay.start(-1)
	program := must(net.Dial("unixgram", relay.conn.LocalAddr().String()))
	defer program.Close()
	must(program.Write([]byte("READY=1")))
	relay.close()
	must(manager.WriteTo([]byte("nothing more"), manager.LocalAddr()))
	text := make([]byte, maxNotice)
	for _, want := range []string{"READY=1", "nothing more"} {
		if got := string(text[:must(manager.Read(text))]); got != want {
			t.Fatalf("the service manager got %q, want %q", got, want)
		}
	}
}
