package node

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/cmd/internal/cli"
	runagent "countersign.io/countersign/cmd/internal/run/agent"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/telemetry/health"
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
	if err := os.MkdirAll(filepath.Dir(socket), 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	l.SetUnlinkOnClose(false)
	absent := filepath.Join(home, "absent")
	for _, c := range []struct{ name, variable, machineFile, recorded, want string }{
		{"only dev", "", absent, dev, dev},
		{"an installed agent", "", home, dev, ""},
		{"another socket", "unix://" + absent, absent, dev, ""},
		{"a URL in the file", "", absent, dev + "/live?", ""},
		{"another host in the file", "", absent, "192.0.2.1:80", ""},
		{"dev named beside an installed agent", "unix://" + socket, home, dev, dev},
	} {
		t.Setenv("SPIFFE_ENDPOINT_SOCKET", c.variable)
		if err := os.WriteFile(runagent.HealthFile(socket), []byte(c.recorded), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := devHealthAddress(c.machineFile); got != c.want {
			t.Fatalf("with %s the address is %q, want %q", c.name, got, c.want)
		}
	}

	// The default address is replaced, so that the test asks only its own servers.
	expect := func(name, byDefault, want string, args ...string) {
		t.Helper()
		var out strings.Builder
		cmd := healthCommand()
		cmd.SilenceUsage = true
		cmd.SetOut(&out)
		cmd.SetErr(io.Discard)
		cmd.SetArgs(append([]string{}, args...))
		if err := cmd.Flag("address").Value.Set(byDefault); err != nil {
			t.Fatal(err)
		}
		if err := cmd.Execute(); out.String() != want || (err == nil) != (want == "dev\n") {
			t.Errorf("with %s got %q and error %v, want %q, and success only from dev", name, &out, err, want)
		}
	}
	stopped := httptest.NewServer(nil)
	stopped.Close()
	down := stopped.Listener.Addr().String()
	expect("only dev", down, "dev\n")
	expect("an agent that is not ready beside dev", other, "other\n")
	expect("--address of a running agent", down, "other\n", "--address", other)
	expect("--address of a stopped agent", down, "", "--address", down)
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	expect("the files of a killed dev", down, "")
}

func TestHealthWaitsAndPrintsJSON(t *testing.T) {
	var asked atomic.Int32
	agent := httptest.NewServer(health.Handler(func() error {
		if asked.Add(1) <= 2 {
			return errors.New("no member answers")
		}
		return nil
	}, nil, func() []string { return []string{"the disk is full"} }))
	defer agent.Close()

	expect := func(wait string, code int, want string) {
		t.Helper()
		var out, compact bytes.Buffer
		args := []string{"health", "--address", agent.Listener.Addr().String(), "-o", "json", "--wait", wait}
		got := cli.Execute(newRoot(), args, &out, io.Discard)
		err := json.Compact(&compact, out.Bytes())
		if got != code || !strings.HasPrefix(compact.String(), want) {
			t.Errorf("--wait %s: got exit code %d and %s (%v), want %d and %s", wait, got, &out, err, code, want)
		}
	}
	expect("0s", cli.ExitUnavailable, `{"ready":false,"reason":"no member answers","degraded":[]}`)
	expect("1m", cli.ExitOK, `{"ready":true,"reason":"","degraded":["the disk is full"]}`)
	agent.Close()
	expect("10ms", cli.ExitUnavailable, `{"ready":false,"reason":"no agent answers`)
}
