package files

import (
	"errors"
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
		err := h.run(t.Context(), changeNow())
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
	must(t, h.sendSignal(changeNow()))
	must(t, os.Chown(h.PIDFile, 1234, 1234))
	if err := h.sendSignal(changeNow()); err == nil || !strings.Contains(err.Error(), "belongs to user 1234") {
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
		if err := h.run(t.Context(), changeNow()); err == nil || h.findsNobody(err) != want {
			t.Errorf("%q: got %v, want an error that means a stopped program: %t", content, err, want)
		}
	}
}

func changeNow() change { return change{uptime: uptime(), bootedAt: bootTime()} }

func TestSignalGoesOnlyToAProcessFromBeforeTheChangeAndThePIDFile(t *testing.T) {
	before := changeNow()
	before.uptime -= time.Second
	pid, reloads := server(t)
	h := Hook{Signal: "USR1", PIDFile: t.TempDir() + "/pid"}
	must(t, os.WriteFile(h.PIDFile, []byte(strconv.Itoa(pid)), 0o600))
	if err := h.sendSignal(before); !errors.Is(err, errStartedSince) {
		t.Errorf("got %v for a program that started after the change, want no signal", err)
	}

	must(t, os.Chtimes(h.PIDFile, time.Time{}, time.Now().Add(-time.Hour)))
	unset := changeNow() // the clock was set only after the command had started, but before the file was written
	unset.bootedAt = time.Unix(0, 0)
	late := changeNow() // the clock jumped by an hour before the file was written, and that hour has passed since
	late.bootedAt, late.steadyUntil = bootTime().Add(-time.Hour), time.Now().Add(-3*time.Hour)
	for _, c := range []change{before, changeNow(), unset, late} {
		if err := h.sendSignal(c); !h.findsNobody(err) {
			t.Errorf("got %v for a process that is younger than the PID file, want it to be a stranger", err)
		}
	}
	if reloads() != 0 {
		t.Fatal("the process got a signal, want none")
	}

	jumped := changeNow() // the clock has jumped ahead by an hour since the program wrote its PID file
	jumped.bootedAt = newReloader(nil, nil, nil, 0).last.bootedAt.Add(-time.Hour)
	jumped.noteClock(time.Now().Add(-time.Hour))
	must(t, h.sendSignal(jumped))
	eventually(t, "the signal arrives", func() bool { return reloads() == 1 })
}

func TestEarlierClockDatesOnlyFilesFromBeforeTheJump(t *testing.T) {
	const jump = time.Hour
	c := change{bootedAt: bootTime().Add(-jump)}
	before := time.Now().Add(-jump)
	c.noteClock(before)
	started := uptime()
	after := time.Now()
	c.noteClock(after)

	if !c.couldHaveWritten(started-time.Second, before) {
		t.Error("the program that wrote its file before the jump counts as a stranger")
	}
	if c.couldHaveWritten(started+time.Minute, after) {
		t.Error("a process passes that started a minute after a file was written after the jump")
	}
}

func TestProgramThatStartsAfterTheChangeEndsThePendingSignal(t *testing.T) {
	r := folderRig(t, keyAndCert+", reload: [{signal: USR1, pid_file: DIR/pid}]")
	r.start()
	r.renew()
	r.renew()
	r.untilHealth(503, reloadFailed)
	r.awaitComparison()
	changed := uptime()
	r.until("the kernel's next tick", func() bool { return uptime() > changed+20*time.Millisecond })

	pid, reloads := server(t)
	must(t, os.WriteFile(r.dir+"/pid", []byte(strconv.Itoa(pid)), 0o600))
	r.untilHealth(200, "ready")
	if reloads() != 0 {
		t.Error("the program got a signal for the files that it started with")
	}
	r.renew()
	r.until("the signal for the next change", func() bool { return reloads() == 1 })
}
