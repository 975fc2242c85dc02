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
	"countersign.io/countersign/server/member/firststart"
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
		"admin_socket: %[1]s/admin.sock\nseal: {key: 'file:%[1]s/kek'}\n"+
		"backup: {dir: %[1]s/backups, key: 'file:%[1]s/kek'}\naudit: {file: {dir: %[1]s/audit}}\n%s\n",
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
	m.configPath = s.path("server.yaml")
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
	if reason != "" && (!errors.Is(err, errNoNewCA) || !strings.Contains(why.Error(), reason)) {
		s.t.Fatalf("the member says %q and ended with %v, want it to wait because of %q", why, err, reason)
	}
}

func TestOnlyAGrantCreatesACA(t *testing.T) {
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

	for name, row := range map[string]struct {
		prepare         func(firstMachine)
		granted, forced string // why the member waits despite that grant
	}{
		"nothing":                {prepare: func(firstMachine) {}},
		"a key file":             {prepare: file("kek", strings.Repeat("k", 32))},
		"an interrupted start":   {prepare: file("data/issued.json", "{}")},
		"another trust domain's": {prepare: foreignBackup},
		"no backup":              {prepare: file("backups/README", "")},

		"an unreadable backup.dir": {file("backups", ""), "cannot look for the backups", ""},
		"a backup":                 {file("backups/a.backup", string(sample)), "a.backup shows", "a.backup shows"},
		"a damaged backup":         {file("backups/a.backup", string(sample[:20])), "a.backup shows", "a.backup shows"},
		"an audit log":             {file("audit/audit-00000000000000000001.jsonl", ""), "audit-0", ""},
		"remains of data":          {file("data/authorities.json", "{}"), "authorities.json is left", ""},
	} {
		for state, want := range map[firststart.State]string{
			"": "nobody has asked for one", firststart.Granted: row.granted, firststart.Forced: row.forced,
		} {
			t.Run(name+"/"+string(state), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s := newFirstMachine(t, "")
					row.prepare(s)
					if state != "" {
						s.note(state, 0)
					}
					hadKey := isPresent(s.path("kek"))

					s.expect(want)
					if want != "" && (hasData(s.path("data")) || isPresent(s.path("kek")) != hadKey) {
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
		s := newFirstMachine(t, "")
		s.note(firststart.Granted, 0)
		s.expect("")

		s.move("data/member.json", "not yet written")
		s.note(firststart.Granted, 0)
		s.expect("")
	})
}

func TestLostDataMakesAMemberWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFirstMachine(t, "")
		s.note(firststart.Granted, 0)
		s.expect("")
		s.expect("")
		s.move("data", "unmounted")
		s.expect("nobody has asked for one")

		s.put("data/"+firststart.FileName, "{")
		s.expect("is damaged")
	})
}

func TestInvalidGrantStaysInvalid(t *testing.T) {
	for _, state := range []firststart.State{firststart.Granted, firststart.Forced} {
		synctest.Test(t, func(t *testing.T) {
			s := newFirstMachine(t, "")
			s.note(state, firststart.Lifetime)
			s.expect("has expired")

			s.note(state, -24*time.Hour)
			s.expect("in the future")
			time.Sleep(24 * time.Hour)
			s.expect("in the future")

			s.note(state, 0)
			s.put("backups/a.backup", "")
			s.expect("a.backup shows")
			s.move("backups", "out of reach")
			s.expect("a.backup shows")

			s.note(firststart.Forced, 0)
			s.expect("")
		})
	}
}

func TestUnreadableBackupsDelayTheGrant(t *testing.T) {
	for name, row := range map[string]struct {
		age     time.Duration
		returns string // the file in backup.dir once that is readable
		waits   string
	}{
		"empty":         {0, "README", ""},
		"with a backup": {0, "a.backup", "a.backup shows"},
		"too late":      {firststart.Lifetime - 5*newCARetry, "README", "has expired"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newFirstMachine(t, "")
				s.note(firststart.Granted, row.age)
				s.put("backups", "")
				s.put("readable/"+row.returns, "")
				m, _, stop := s.start()
				defer stop()

				time.Sleep(10*newCARetry + newCARetry/2)
				if hasData(s.path("data")) {
					t.Fatal("the member has created a CA without having seen backup.dir")
				}
				s.move("backups", "unreadable")
				s.move("readable", "backups")
				time.Sleep(10 * newCARetry)
				created := hasData(s.path("data"))
				if why := m.ready(); created != (row.waits == "") || !strings.Contains(why.Error(), row.waits) {
					t.Errorf("created a CA: %t, with the state %q, want a wait for %q", created, why, row.waits)
				}
			})
		})
	}
}

func TestChecksAreRepeatedAfterAWaitForTheSealKey(t *testing.T) {
	s := newFirstMachine(t, "")
	c, err := config.LoadServer(s.path("server.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	m := newMember(c, slog.New(slog.DiscardHandler))
	if _, err := m.createCluster(t.Context(), false); !errors.Is(err, errNoNewCA) {
		t.Errorf("without a grant: got %v, want a refusal", err)
	}

	s.note(firststart.Granted, 0)
	s.put("backups/a.backup", "")
	if _, err := m.createCluster(t.Context(), true); !errors.Is(err, errNoNewCA) {
		t.Errorf("beside a backup that has appeared: got %v, want a refusal", err)
	}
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
		"init replaces the settings": {
			act:  func(s firstMachine) { s.move("server.yaml", "gone"); s.note(firststart.Granted, 0) },
			want: errNewSettings,
		},
		"the grant is for other settings": {
			act:  func(s firstMachine) { s.configure("ca: {jwt_algorithm: RS256}"); s.note(firststart.Forced, 0) },
			want: errNewSettings,
		},
		"nothing happens": {act: func(firstMachine) {}, goingOn: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newFirstMachine(t, "")
				s.note(firststart.Granted, 0)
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
	if err := firststart.CancelForRestore(c.DataDir, time.Now()); err != nil {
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
		"cannot look for the backups": func(_ *testing.T, f *former, _ *fakeFormHome) {
			f.c.Backup.Dir = os.DevNull
		},
		"a.backup": func(t *testing.T, f *former, _ *fakeFormHome) {
			s := firstMachine{t, t.TempDir()}
			s.put("a.backup", "")
			f.c.Backup.Dir = s.dir
			firstMachine{t, filepath.Dir(f.c.DataDir)}.note(firststart.Forced, 0)
			if _, err := f.formOnce(t.Context(), dirOf(t, f.c)); err == nil {
				t.Fatal("pod 0 has created a CA beside a backup")
			}
			s.move("a.backup", "moved")
		},
		"tried to restore": func(t *testing.T, f *former, _ *fakeFormHome) {
			f.c.Backup.Dir, f.c.Backup.Restore, f.quiet = t.TempDir(), config.RestoreNewest, 0
			if _, err := f.formOnce(t.Context(), dirOf(t, f.c)); err == nil {
				t.Fatal("pod 0 has restored a backup that does not exist")
			}
			f.c.Backup.Restore = ""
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
			f.c.Backup.Key = f.c.Seal.Key // a new CA with a schedule needs a backup key
			prepare(t, f, home)
			_, err := f.formOnce(t.Context(), d)
			if !errors.Is(err, errNoNewCA) || !strings.Contains(err.Error(), name) ||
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
