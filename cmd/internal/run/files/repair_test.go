package files

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// removeDirectory takes the directory away in one step, so that the keeper cannot refill it halfway.
func (r *rig) removeDirectory() {
	r.t.Helper()
	must(r.t, os.Rename(r.dir, r.t.TempDir()+"/removed"))
}

// awaitComparison returns once the first keeper has begun and finished an update. Its signal holds one notification,
// so the third send completes only when the update for the first is over.
func (r *rig) awaitComparison() {
	for range 3 {
		r.keepers[0].wake <- struct{}{}
	}
}

func (r *rig) writes() int {
	k := r.keepers[0]
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.writes
}

func TestRemovedFilesReturnWithoutAReload(t *testing.T) {
	const store = "files: [{name: key, holds: [key]}, {name: store, format: jks, holds: [bundle]}]"
	for _, layout := range []string{"links", "plain"} {
		r := folderRig(t, store+", layout: "+layout)
		r.start()
		r.renew()
		r.untilHealth(200, "ready")
		want := r.read("key") + r.read("store")

		r.feed.OnX509ContextWatchError(status.Error(codes.Unavailable, "away")) // which withdraws nothing
		r.removeDirectory()
		r.until("the files are back", func() bool { return r.read("key")+r.read("store") == want })
		r.awaitComparison()
		if r.writes() != 1 {
			t.Errorf("%s: %d changes were passed to the reloads, want only the first", layout, r.writes())
		}
	}
}

func TestReadinessComesFromTheDisk(t *testing.T) {
	helper := newRig(t, parseHelper, `cert_dir = "DIR" svid_file_name = "cert" svid_key_file_name = "key"
		svid_bundle_file_name = "ca" health_checks {}`)
	for says, r := range map[string]*rig{"not current": folderRig(t, keyAndCert), "unwritten": helper} {
		r.Once = true // so that nothing repairs the files
		r.issue(ecKey())
		must(t, r.run(t.Context()))
		r.untilHealth(200, "")
		must(t, os.Remove(r.dir+"/key"))
		r.untilHealth(503, says)
	}
}

func TestEndedIdentityIsNotRestored(t *testing.T) {
	for _, choice := range []string{"keep", "remove"} {
		r := folderRig(t, keyAndCert+", when_ended: "+choice)
		r.start()
		r.renew()
		r.feed.OnX509ContextWatchError(status.Error(codes.PermissionDenied, "no identity"))
		r.untilHealth(503, "does not have the requested identity")

		r.removeDirectory()
		r.awaitComparison()
		if _, err := os.Stat(r.dir); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s: got %v, want the directory to stay away", choice, err)
		}
	}
}

func TestEndedKeyIsRemovedThoughItsSuccessorCannotBeWritten(t *testing.T) {
	r := folderRig(t, keyAndCert+", when_ended: remove, layout: plain")
	r.start()
	r.renew()
	r.untilHealth(200, "ready")
	must(t, os.MkdirAll(r.dir+"/cert.next/in-the-way", 0o700))
	r.issue(ecKey())
	r.untilHealth(503, "not current")
	if r.read("key") == "" {
		t.Fatal("a failed renewal has removed the key")
	}

	m, err := r.feed.material(&r.Folders[0])
	must(t, err)
	r.feed.OnX509ContextUpdate(&workloadapi.X509Context{SVIDs: m.answer.SVIDs[1:], Bundles: m.x509})
	r.until("the key is gone", func() bool { return r.read("key") == "" })
	must(t, os.Rename(r.dir+"/cert.next", r.dir+"/aside")) // in one step, because the keeper is retrying
	r.untilHealth(200, "ready")
}

func TestEndedKeyLeavesThePreviousGeneration(t *testing.T) {
	r := folderRig(t, keyAndCert+", when_ended: remove")
	r.start()
	r.renew()
	r.untilHealth(200, "ready")
	previous, err := filepath.EvalSymlinks(r.dir + "/key")
	must(t, err)

	m, err := r.feed.material(&r.Folders[0])
	must(t, err)
	r.feed.OnX509ContextUpdate(&workloadapi.X509Context{SVIDs: m.answer.SVIDs[1:], Bundles: m.x509})
	r.until("the successor is written", func() bool { return r.writes() == 2 })
	if _, err := os.Stat(previous); !errors.Is(err, os.ErrNotExist) || r.read("key") == "" {
		t.Errorf("got %v for the ended identity's key, want only its successor's", err)
	}
}

func TestModeThatAReloadCommandSetsStays(t *testing.T) {
	mode := func(r *rig) os.FileMode {
		info, err := os.Stat(r.dir + "/key")
		if err != nil {
			return 0
		}
		return info.Mode()
	}

	r := folderRig(t, keyAndCert+", reload: [{command: [chmod, '640', DIR/key]}, {signal: USR1, pid_file: DIR/pid}]")
	pid, reloads := server(t)
	must(t, os.WriteFile(r.dir+"/pid", []byte(strconv.Itoa(pid)), 0o600))
	r.start()
	r.renew()
	r.until("the command has ended", func() bool { return reloads() == 1 })
	r.awaitComparison()
	if mode(r) != 0o640 {
		t.Errorf("the key has mode %v, want the one that the command has set", mode(r))
	}
	must(t, os.Chmod(r.dir+"/key", 0o644))
	r.until("the command's mode is back", func() bool { return mode(r) == 0o640 })

	r = folderRig(t, keyAndCert)
	r.start()
	r.renew()
	r.untilHealth(200, "ready")
	must(t, os.Chmod(r.dir+"/key", 0o640))
	r.until("the mode is back without a command", func() bool { return mode(r) == 0o600 })
}

func TestFailedDirectoryHoldsUpNoOther(t *testing.T) {
	const two = "version: 1\nfolders: [{path: DIR/file/web, " + keyAndCert + "}, {path: DIR, " + keyAndCert + "}]"
	r := newRig(t, parseYAML, two)
	must(t, os.WriteFile(r.dir+"/file", nil, 0o600))
	r.start()
	r.renew()
	r.until("the first directory has failed", func() bool { return r.keepers[0].startError() != nil })
	r.renew()
	r.untilHealth(503, "/file/web: the files are not written yet")
	must(t, os.Remove(r.dir+"/file"))
	r.untilHealth(200, "ready")

	r = newRig(t, parseYAML, two)
	r.Once = true
	must(t, os.WriteFile(r.dir+"/file", nil, 0o600))
	r.issue(ecKey())
	if err := r.run(t.Context()); !errors.Is(err, errWriting) || r.read("key") == "" {
		t.Errorf("--once returned %v, want the first directory's error and the second one's files", err)
	}
}

func TestStoppedProgramHoldsUpNoOtherReload(t *testing.T) {
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	must(t, closed.Close())
	r := folderRig(t, keyAndCert+`, reload: [{signal: USR1, pid_file: DIR/pid}, {url: "http://`+
		closed.Addr().String()+`/"}, {command: [sh, -c, "echo ran >>DIR/log"]}]`)
	pid, reloads := server(t) // it is slow to write its PID file
	r.start()
	for _, want := range []string{"ran\n", "ran\nran\n"} {
		r.renew()
		r.until(want, func() bool { return r.read("log") == want })
	}
	r.untilHealth(503, reloadFailed)

	must(t, os.WriteFile(r.dir+"/pid", []byte(strconv.Itoa(pid)), 0o600))
	r.until("the signal is retried", func() bool { return reloads() == 1 })
	if got := r.read("log"); got != "ran\nran\n" {
		t.Errorf("the command has logged %q, want one run for each change", got)
	}
}

func TestFailedChildIsStartedAgain(t *testing.T) {
	r := newRig(t, parseHelper, `cert_dir = "DIR" svid_file_name = "cert" svid_key_file_name = "key"
		svid_bundle_file_name = "ca" cmd = "sh"
		cmd_args = "-c \"echo start >>DIR/log; test -e DIR/up && echo done >>DIR/log\""`)
	r.start()
	r.renew()
	r.until("three starts without a renewal", func() bool { return strings.Count(r.read("log"), "start") >= 3 })

	must(t, os.Mkdir(r.dir+"/up", 0o700))
	r.until("a run that succeeds", func() bool { return strings.HasSuffix(r.read("log"), "done\n") })
	before := r.read("log")
	r.renew()
	r.until("just one more run, for the renewal", func() bool { return r.read("log") == before+"start\ndone\n" })
}

func TestChangeDuringAChildWithoutASignalRunsItAgain(t *testing.T) {
	r := newRig(t, parseHelper, `cert_dir = "DIR" svid_file_name = "cert" svid_key_file_name = "key"
		svid_bundle_file_name = "ca" cmd = "sh"
		cmd_args = "-c \"cp DIR/key DIR/loaded; until test -e DIR/end; do sleep 0.01; done\""`)
	r.start()
	r.renew()
	first := r.read("key")
	r.until("the first key is loaded", func() bool { return r.read("loaded") == first })

	r.renew()
	r.awaitComparison()
	if r.read("loaded") != first {
		t.Error("the command was started again while it was running")
	}
	must(t, os.Mkdir(r.dir+"/end", 0o700))
	r.until("the second key is loaded", func() bool { return r.read("loaded") == r.read("key") })
}
