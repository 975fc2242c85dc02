package member

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/firststart"
)

// firstMachine is the machine of a first member, whose settings are in a file.
type firstMachine struct {
	t   *testing.T
	dir string
}

func newFirstMachine(t *testing.T, more string) firstMachine {
	s := firstMachine{t, t.TempDir()}
	if err := os.Mkdir(s.path("data"), 0o700); err != nil {
		t.Fatal(err)
	}
	s.configure(more)
	return s
}

func (s firstMachine) path(name string) string { return filepath.Join(s.dir, name) }

func (s firstMachine) put(name, text string) {
	s.t.Helper()
	if err := errors.Join(os.MkdirAll(filepath.Dir(s.path(name)), 0o700),
		os.WriteFile(s.path(name), []byte(text), 0o600)); err != nil {
		s.t.Fatal(err)
	}
}

func (s firstMachine) move(from, to string) {
	s.t.Helper()
	if err := os.Rename(s.path(from), s.path(to)); err != nil {
		s.t.Fatal(err)
	}
}

func (s firstMachine) configure(more string) {
	s.put("server.yaml", fmt.Sprintf("version: 1\ntrust_domain: example.org\nname: ca-1\ndata_dir: %s/data\n"+
		"seal: {key: 'file:%[1]s/kek'}\nbackup: {dir: %[1]s/backups}\naudit: {file: {dir: %[1]s/audit}}\n%s\n",
		s.dir, more))
}

func (s firstMachine) note(state firststart.State, age time.Duration) {
	s.t.Helper()
	if err := firststart.Write(s.path("data"), firststart.Note{State: state, At: time.Now().Add(-age)}); err != nil {
		s.t.Fatal(err)
	}
}

// start opens the data directory as a start does, and returns once that has ended or waits. It needs a synctest bubble.
func (s firstMachine) start() (m *member, ended <-chan error, stop func()) {
	s.t.Helper()
	c, err := config.LoadServer(s.path("server.yaml"))
	if err != nil {
		s.t.Fatal(err)
	}
	m = newMember(c, slog.New(slog.DiscardHandler))
	m.configPath, m.c.AdminSocket = s.path("server.yaml"), s.path("admin.sock")
	m.bindAdmin = func(string) (net.Listener, error) { return unboundPort{}, nil }
	m.admin = unboundPort{}

	ctx, cancel := context.WithCancel(s.t.Context())
	done := make(chan error, 1)
	go func() {
		d, err := m.openDataDir(ctx, nil)
		if err == nil {
			err = d.Close()
		}
		done <- err
	}()
	synctest.Wait()
	return m, done, func() { cancel(); synctest.Wait() }
}

// expect starts the member once. It must wait for the given reason or, if that is empty, get its data.
func (s firstMachine) expect(reason string) {
	s.t.Helper()
	m, ended, stop := s.start()
	why := m.ready()
	stop()
	err := <-ended

	if reason == "" && (err != nil || !hasData(s.path("data"))) {
		s.t.Fatalf("the start ended with %v, want a member with data", err)
	}
	if reason != "" && (!errors.Is(err, errEarlierCA) || !strings.Contains(why.Error(), reason)) {
		s.t.Fatalf("the member says %q and ended with %v, want it to wait because of %q", why, err, reason)
	}
}

func TestSignsOfAnEarlierCA(t *testing.T) {
	sample, err := os.ReadFile("testdata/release1/backup")
	if err != nil {
		t.Fatal(err)
	}
	file := func(name, text string) func(firstMachine) { return func(s firstMachine) { s.put(name, text) } }
	foreignBackup := func(s firstMachine) {
		s.put("backups/a.backup", string(sample))
		text, _ := os.ReadFile(s.path("server.yaml"))
		s.put("server.yaml", strings.Replace(string(text), "example.org", "example.com", 1))
	}
	fromInit := func(s firstMachine) { s.configure(firststart.InitComment) }

	for name, row := range map[string]struct {
		prepare         func(firstMachine)
		waits           string
		overrulesAGrant bool
	}{
		"nothing":                {prepare: func(firstMachine) {}},
		"a key file":             {prepare: file("kek", strings.Repeat("k", 32))},
		"an interrupted start":   {prepare: file("data/issued.json", "{}")},
		"another trust domain's": {prepare: foreignBackup},
		"no backup":              {prepare: file("backups/README", "")},
		"an unusable backup.dir": {prepare: file("backups", "")},

		"a backup":         {file("backups/a.backup", string(sample)), "a.backup shows", true},
		"a damaged backup": {file("backups/a.backup", string(sample[:20])), "a.backup shows", true},
		"an audit log":     {file("audit/audit-00000000000000000001.jsonl", ""), "audit-0", true},
		"remains of data":  {file("data/authorities.json", "{}"), "authorities.json is left", true},
		"an earlier start": {file("server.yaml.started", ""), "server.yaml.started shows", true},
		"settings of init": {fromInit, "has probably been used", false},
		"a damaged note":   {file("data/"+firststart.FileName, "{"), "is damaged", false},
	} {
		for _, state := range []firststart.State{"", firststart.Granted, firststart.Forced} {
			t.Run(name+"/"+string(state), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s := newFirstMachine(t, "")
					row.prepare(s)
					want := row.waits
					if state != "" {
						s.note(state, 0)
					}
					if state == firststart.Forced || (state == firststart.Granted && !row.overrulesAGrant) {
						want = ""
					}

					s.expect(want)
					if want != "" && (hasData(s.path("data")) || isPresent(s.path("kek"))) {
						t.Error("the waiting member has created data or a seal key")
					}
					if want == "" && isPresent(s.path("data/"+firststart.FileName)) {
						t.Error("the start has not spent its grant")
					}
				})
			})
		}
	}
}

// The files come from a real start, so that a file which a later change adds is covered too.
func TestFirstStartIsRepeatedAfterACrashBeforeItsLastStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFirstMachine(t, firststart.InitComment)
		s.note(firststart.Granted, 0)
		s.expect("")

		s.move("server.yaml.started", "not yet marked")
		s.move("data/member.json", "not yet written")
		s.note(firststart.Granted, 0)
		s.expect("")
	})
}

func TestLostDataMakesAMemberWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFirstMachine(t, "")
		s.expect("")
		s.expect("")
		s.move("data", "unmounted")
		s.expect("server.yaml.started")

		// The member remembers a sign that has gone, and an old permission does not count.
		s.move("server.yaml.started", "elsewhere")
		s.expect("server.yaml.started")
		s.move("elsewhere", "server.yaml.started")
		s.note(firststart.Forced, firststart.ForcedFor)
		s.expect("server.yaml.started")
	})
}

func TestWhatEndsTheWait(t *testing.T) {
	for name, row := range map[string]struct {
		act     func(firstMachine)
		want    error
		sameCA  bool
		goingOn bool
	}{
		"the volume returns": {
			act: func(s firstMachine) { s.move("data", "below"); s.move("unmounted", "data") }, sameCA: true,
		},
		"an admin allows a new CA": {act: func(s firstMachine) { s.note(firststart.Forced, 0) }},
		"the member is to join": {
			act: func(s firstMachine) { s.configure("join_token_file: /token") }, want: errNewSettings,
		},
		"files are being copied": {
			act: func(s firstMachine) { s.move("unmounted/member.json", "data/member.json") }, goingOn: true,
		},
		"every sign is removed": {
			act: func(s firstMachine) {
				s.move("server.yaml.started", "a")
				s.move("data/"+firststart.FileName, "b")
			},
			goingOn: true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newFirstMachine(t, "")
				s.expect("")
				before, err := os.ReadFile(s.path("data/keyring"))
				if err != nil {
					t.Fatal(err)
				}
				s.move("data", "unmounted")

				_, ended, stop := s.start()
				row.act(s)
				time.Sleep(10 * newCARetry)
				waiting := len(ended) == 0
				stop()
				if waiting != row.goingOn {
					t.Fatalf("the member still waits: %v, want %v", waiting, row.goingOn)
				}
				if err := <-ended; !waiting && !errors.Is(err, row.want) {
					t.Fatalf("the wait ended with %v, want %v", err, row.want)
				}
				after, _ := os.ReadFile(s.path("data/keyring"))
				if same := string(after) == string(before); same != row.sameCA {
					t.Errorf("the member has its old keyring: %v, want %v", same, row.sameCA)
				}
			})
		})
	}
}

func TestRestoreSpendsTheGrant(t *testing.T) {
	lost := testConfig(t)
	m, _, stop := startMember(t, lost)
	saved := filepath.Join(m.testDir(), "saved.backup")
	m.saveTo(t, saved)
	stop()

	s := newFirstMachine(t, "")
	s.note(firststart.Granted, 0)
	c, err := config.LoadServer(s.path("server.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	if err := dirOf(t, c).WithdrawGrant(time.Now()); err != nil {
		t.Fatal(err)
	}
	if _, err := dirOf(t, c).Restore(t.Context(), c, saved, time.Now(), nil); err == nil {
		t.Fatal("the restore succeeded without the backup's key")
	}
	synctest.Test(t, func(t *testing.T) { firstMachine{t, s.dir}.expect("restore") })

	c.Backup.Key = lost.Backup.Key
	if _, err := dirOf(t, c).Restore(t.Context(), c, saved, time.Now(), nil); err != nil {
		t.Fatal(err)
	}
	if isPresent(s.path("data/" + firststart.FileName)) {
		t.Error("the restore has left the note about the first start")
	}
}

func TestPodCreatesNoSecondCA(t *testing.T) {
	for name, prepare := range map[string]func(*testing.T, *former, *fakeFormHome){
		"ClusterTrustBundle old": func(_ *testing.T, _ *former, home *fakeFormHome) {
			home.elsewhere = "ClusterTrustBundle old"
		},
		"a.backup": func(t *testing.T, f *former, _ *fakeFormHome) {
			s := firstMachine{t, t.TempDir()}
			s.put("a.backup", "")
			f.c.Backup.Dir = s.dir
		},
		"has answered": func(t *testing.T, f *former, _ *fakeFormHome) {
			peers := f.c.Cluster.Peers
			f.c.Cluster.Peers = []string{newFakeMember(t, "example.org").address}
			if _, err := f.formOnce(t.Context(), dirOf(t, f.c)); err == nil {
				t.Fatal("pod 0 has created a CA beside a running member")
			}
			f.c.Cluster.Peers = peers
		},
	} {
		t.Run(name, func(t *testing.T) {
			home := &fakeFormHome{}
			d, f, _ := newTestFormer(t, "countersign-0", home)
			prepare(t, f, home)
			_, err := f.formOnce(t.Context(), d)
			if !errors.Is(err, errEarlierCA) || !strings.Contains(err.Error(), name) ||
				!strings.Contains(err.Error(), "-n ns countersign-0 -- /countersign server allow-new-ca") {
				t.Fatalf("got %v, want a refusal that names the sign and the way to start over", err)
			}

			firstMachine{t, filepath.Dir(f.c.DataDir)}.note(firststart.Forced, 0)
			if origin, err := f.formOnce(t.Context(), d); err != nil || !origin.Bootstrap {
				t.Errorf("after a new CA was allowed: %+v, %v", origin, err)
			}
		})
	}
}
