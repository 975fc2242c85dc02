//go:build linux

package client

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

// memberFiles returns a copy of the package's server.yaml, and an edited one with its admin socket.
func memberFiles(t *testing.T) (packaged, edited, socket string) {
	t.Helper()
	text, err := os.ReadFile("../setup/defaults/server.yaml")
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	packaged, edited, socket = filepath.Join(dir, "a.yaml"), filepath.Join(dir, "b.yaml"), "/absent/admin.sock"
	for file, more := range map[string]string{packaged: "", edited: "admin_socket: " + socket + "\n"} {
		if err := os.WriteFile(file, []byte(string(text)+more), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return packaged, edited, socket
}

func TestConfiguredMemberIsNotReplacedByDev(t *testing.T) {
	home, err := os.MkdirTemp("", "cs-") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(home) })
	t.Setenv("HOME", home)
	t.Setenv("COUNTERSIGN_ADMIN_SOCKET", "")

	dev := filepath.Join(home, ".countersign", "dev", "admin.sock")
	if err := os.MkdirAll(filepath.Dir(dev), 0o700); err != nil {
		t.Fatal(err)
	}
	listener, err := net.Listen("unix", dev)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	// A machine with an installed member has the default socket, which comes before the others.
	packaged, edited, own := memberFiles(t)
	usual := dev
	if !isMissing(defaultSocket()) {
		own = defaultSocket()
		usual, _ = AdminSocket("")
	}

	for name, c := range map[string]struct {
		target Target
		want   string
	}{
		"an edited file":     {Target{MemberFile: edited}, own},
		"the package's file": {Target{MemberFile: packaged}, usual},
		"no file":            {Target{MemberFile: filepath.Join(home, "absent.yaml")}, usual},
		"another command":    {Target{}, usual},
		"a named socket":     {Target{MemberFile: edited, Socket: dev}, dev},
	} {
		if got, err := c.target.localSocket(); got != c.want || err != nil {
			t.Errorf("%s: socket = %q (%v), want %q", name, got, err, c.want)
		}
	}
}

func TestStartAdvice(t *testing.T) {
	const unit, dev = "systemctl start countersign", "countersign dev"
	packaged, edited, own := memberFiles(t)
	for name, c := range map[string]struct{ socket, file, unitFile, want string }{
		"an installed member":     {own, "", edited, unit},
		"at the default socket":   {config.DefaultAdminSocket, edited, edited, unit},
		"the package's file":      {config.DefaultAdminSocket, "", packaged, dev},
		"another member's socket": {"/other.sock", "", edited, dev},
		"a file without a unit":   {own, edited, packaged, "countersign server run -c " + edited},
	} {
		got := startAdvice(c.socket, c.file, c.unitFile)
		if !strings.Contains(got, c.want) || (c.want != dev && strings.Contains(got, dev)) {
			t.Errorf("%s: advice = %q, want only %q", name, got, c.want)
		}
	}
}

func TestExpectsMember(t *testing.T) {
	if !isMissing(defaultSocket()) {
		t.Skip("a member runs on this machine")
	}
	variables := []string{"COUNTERSIGN_ADMIN_SOCKET", "COUNTERSIGN_MEMBER", ContextVariable}
	for _, name := range append(variables, "XDG_CONFIG_HOME") {
		t.Setenv(name, "")
	}
	t.Setenv("HOME", t.TempDir())

	packaged, edited, _ := memberFiles(t)
	if (Target{MemberFile: packaged}).ExpectsMember() {
		t.Error("the package's server.yaml counts as a member")
	}
	for _, target := range []Target{
		{MemberFile: edited}, {Socket: "absent"}, {Members: []string{"ca-1"}}, {Context: "prod"}, {SVID: "dir"},
	} {
		if !target.ExpectsMember() {
			t.Errorf("%+v expects no member", target)
		}
	}
	for _, name := range variables {
		t.Setenv(name, "x")
		if !(Target{}).ExpectsMember() {
			t.Errorf("no member is expected with $%s", name)
		}
		t.Setenv(name, "")
	}
}
