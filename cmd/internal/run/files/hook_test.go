package files

import (
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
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

func changeNow() change { return change{uptime: uptime(), pidFiles: newPIDFiles()} }

func TestSignalGoesOnlyToAProcessFromBeforeTheChangeAndThePIDFile(t *testing.T) {
	before := changeNow()
	before.uptime -= time.Second
	pid, reloads := server(t)
	h := Hook{Signal: "USR1", PIDFile: t.TempDir() + "/pid"}
	must(t, os.WriteFile(h.PIDFile, []byte(strconv.Itoa(pid)), 0o600))
	if err := h.sendSignal(before); !errors.Is(err, errStartedSince) {
		t.Errorf("got %v for a program that started after the change, want no signal", err)
	}

	for why, date := range map[string]time.Time{
		"is older than the process":                 time.Now().Add(-time.Hour),
		"was written before the clock was set back": time.Now().Add(time.Hour),
	} {
		must(t, os.Chtimes(h.PIDFile, time.Time{}, date))
		must(t, os.Rename(h.PIDFile, h.PIDFile+".hidden")) // as on a file system that is mounted late
		r := newReloader([]Hook{h}, nil, nil, 0)
		r.datePIDFiles()
		r.changed(0)
		must(t, os.Rename(h.PIDFile+".hidden", h.PIDFile))
		if err := h.sendSignal(r.last); !h.findsNobody(err) {
			t.Errorf("got %v for a PID file that %s, want the process to be a stranger", err, why)
		}
	}
	if reloads() != 0 {
		t.Fatal("the process got a signal, want none")
	}

	// The error advises to touch the file. That must also work on a file system whose clock is ahead.
	r := newReloader([]Hook{h}, nil, nil, 0)
	r.datePIDFiles()
	r.changed(0)
	must(t, os.Chtimes(h.PIDFile, time.Time{}, time.Now().Add(2*time.Hour)))
	must(t, h.sendSignal(r.last))
	eventually(t, "the signal arrives", func() bool { return reloads() == 1 })
}

// In a bubble the wall clock shows the year 2000 and jumps ahead at will, while the kernel's uptime does neither.
func TestJumpOfTheClockDoesNotChangeWhenAPIDFileWasWritten(t *testing.T) {
	h := Hook{Signal: "USR1", PIDFile: t.TempDir() + "/pid"}
	r := newReloader([]Hook{h}, nil, slog.New(slog.DiscardHandler), time.Millisecond)
	go r.run(t.Context())
	must(t, os.WriteFile(h.PIDFile, []byte("1"), 0o600))
	modified := time.Now().Add(-time.Minute).Truncate(time.Second)
	must(t, os.Chtimes(h.PIDFile, time.Time{}, modified))
	eventually(t, "the write is seen", func() bool {
		r.last.pidFiles.mu.Lock()
		defer r.last.pidFiles.mu.Unlock()
		return r.last.pidFiles.seen[h.PIDFile].modified.Equal(modified)
	})
	latest := uptime() - time.Minute + 2*time.Second

	synctest.Test(t, func(t *testing.T) {
		setBack := r.last.pidFiles.writtenAt(h.PIDFile, modified)
		time.Sleep(time.Until(modified.AddDate(1, 0, 0)))
		setAhead := r.last.pidFiles.writtenAt(h.PIDFile, modified)
		if setBack != setAhead || setBack > latest || setBack < latest-time.Minute {
			t.Errorf("got the uptimes %v and %v, want %v after both jumps", setBack, setAhead, latest)
		}
	})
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
