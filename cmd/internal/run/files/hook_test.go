package files

import (
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"
)

func shell(script string, timeout time.Duration) Hook {
	return Hook{Command: []string{"/bin/sh", "-c", script, "sesame"}, Timeout: timeout}
}

func TestHookFailures(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/hang":
			<-r.Context().Done()
		case "/moved":
			http.Redirect(w, r, "/", http.StatusFound)
		case "/flood":
			for w.WriteHeader(500); r.Context().Err() == nil; {
				_, _ = w.Write(make([]byte, 4096))
			}
		}
	}))
	defer s.Close()
	const short = 50 * time.Millisecond
	for says, h := range map[string]Hook{
		"killed after":      shell("sleep 600", short),
		`3; it printed "no`: shell("echo no; exit 3", time.Minute),
		`"y\ny\n`:           shell("yes | head -c 3000000; false", time.Minute),
		"deadline":          {URL: s.URL + "/hang?sesame", Timeout: short},
		"status 302":        {URL: s.URL + "/moved?sesame", Timeout: time.Minute},
		"status 500":        {URL: s.URL + "/flood?sesame", Timeout: time.Minute},
	} {
		err := h.run(t.Context())
		if err == nil || !strings.Contains(err.Error(), says) || strings.Contains(err.Error(), "sesame") ||
			len(err.Error()) > 2*maxOutput {
			t.Errorf("want %s: %.200v", says, err)
		}
	}
}

func TestRootSignalsOnlyTheOwnersProcess(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	cmd := exec.Command("sleep", "600")
	must(t, cmd.Start())
	defer func() { _ = cmd.Process.Kill(); _ = cmd.Wait() }()
	h := Hook{Signal: "CONT", PIDFile: t.TempDir() + "/pid"}
	must(t, os.WriteFile(h.PIDFile, []byte(strconv.Itoa(cmd.Process.Pid)+"\n/data\n"), 0o600))
	must(t, h.sendSignal())
	must(t, os.Chown(h.PIDFile, 1234, 1234))
	if err := h.sendSignal(); err == nil || !strings.Contains(err.Error(), "belongs to user 1234") {
		t.Error(err)
	}
	if !runsAs(cmd.Process.Pid, 0) {
		t.Error("the process is not known as its user's")
	}
}

func TestEmptyPIDFileMeansThatNothingRuns(t *testing.T) {
	h := Hook{Signal: "HUP", PIDFile: t.TempDir() + "/pid"}
	for content, want := range map[string]bool{"": true, "\n": true, "web": false} {
		must(t, os.WriteFile(h.PIDFile, []byte(content), 0o600))
		if err := h.run(t.Context()); err == nil || h.findsNobody(err) != want {
			t.Errorf("%q: got %v, want an error that means a stopped program: %t", content, err, want)
		}
	}
}
