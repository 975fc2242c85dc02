package node

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/cmd/internal/cli"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
)

func TestHealthFindsTheAgentOfDev(t *testing.T) {
	if _, err := os.Lstat(config.DefaultAgentSocket); err == nil {
		t.Skip("an agent runs on this machine")
	}
	serve := func(status int, text string) string {
		s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(status)
			fmt.Fprintln(w, text)
		}))
		t.Cleanup(s.Close)
		return s.Listener.Addr().String()
	}
	dev, other := serve(http.StatusOK, "dev"), serve(http.StatusServiceUnavailable, "other")
	home := t.TempDir()
	t.Setenv("HOME", home)
	socket := filepath.Join(home, ".countersign", "dev", "agent.sock")
	if err := errors.Join(os.MkdirAll(filepath.Dir(socket), 0o700), os.WriteFile(socket, nil, 0o600),
		os.WriteFile(runagent.HealthFile(socket), []byte(dev), 0o600)); err != nil {
		t.Fatal(err)
	}
	for variable, want := range map[string]string{"": dev, "unix://" + socket: dev, "unix://" + home + "/other": ""} {
		t.Setenv("SPIFFE_ENDPOINT_SOCKET", variable)
		if got := devHealthAddress(); got != want {
			t.Fatalf("with SPIFFE_ENDPOINT_SOCKET=%q the address is %q, want %q", variable, got, want)
		}
	}
	t.Setenv("SPIFFE_ENDPOINT_SOCKET", "")
	if code, out, errOut := command("health"); code != 0 || out != "dev\n" {
		t.Errorf("got exit code %d, %q and %q, want the answer of dev's agent", code, out, errOut)
	}
	if code, out, errOut := command("health", "--address", other); code != cli.ExitUnavailable || out != "other\n" {
		t.Errorf("got exit code %d, %q and %q, want the answer from --address", code, out, errOut)
	}
}
