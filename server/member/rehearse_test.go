package member

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
	"countersign.io/countersign/server/member/backups"
)

// TestRehearse: the newest backup is restored, started and signed with beside a member that runs, which notices
// nothing; nothing is left of it.
func TestRehearse(t *testing.T) {
	c := testConfig(t)
	m, w, _ := startMember(t, c)
	c.Backup.Dir, c.Backup.Key = filepath.Join(m.testDir(), "back[ups]"), "file:"+filepath.Join(m.testDir(), "kek")
	if _, err := backups.Choose(t.Context(), c, ""); !errors.Is(err, identity.ErrNotFound) {
		t.Errorf("without any: %v", err)
	}
	if err := os.Mkdir(c.Backup.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	newest := filepath.Join(c.Backup.Dir, "countersign-ca-0-20010101T000000Z.backup") // by a clock that was wrong
	for i, file := range []string{filepath.Join(c.Backup.Dir, "countersign-ca-1-20300101T000000Z.backup"), newest} {
		if _, err := w.CreateEntry(t.Context(), time.Now(), entry(i)); err != nil {
			t.Fatal(err)
		}
		m.saveTo(t, file)
	}
	if err := os.WriteFile(filepath.Join(c.Backup.Dir, "other.backup"), []byte("none"), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := backups.Choose(t.Context(), c, ""); got.Path != newest {
		t.Fatalf("the newest is %s, %v", got.Path, err)
	}
	// One that was killed has left this.
	if err := os.MkdirAll(filepath.Join(m.testDir(), rehearsalDir, "data", "raft"), 0o700); err != nil {
		t.Fatal(err)
	}
	// The revision would not do: a leader makes writes of its own.
	counts, sequence := m.store.Counts(), m.store.Bundle().Sequence
	res, err := Rehearse(t.Context(), c, newest, nil)
	if err != nil {
		t.Fatal(err)
	}
	if res.Backup.State.Entries != 2 || res.Age < 0 || res.Age > 60 {
		t.Errorf("it says %+v", res)
	}
	if m.store.Counts() != counts || m.store.Bundle().Sequence != sequence || m.server.Ready() != nil {
		t.Errorf("the member has changed: %+v, before %+v: %v", m.store.Counts(), counts, m.server.Ready())
	}
	if _, err := os.Stat(filepath.Join(m.testDir(), rehearsalDir)); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("something is left: %v", err)
	}
	if _, _, err := makeRehearsalDir(c, 1<<60); err == nil || !strings.Contains(err.Error(), "MiB free") {
		t.Errorf("where the member needs the room: %v", err)
	}
	var damage *backup.DamageError
	raw, err := os.ReadFile(newest)
	if err == nil {
		raw[len(raw)/2]++
		err = os.WriteFile(newest, raw, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Rehearse(t.Context(), c, newest, nil); !errors.As(err, &damage) {
		t.Errorf("with one byte changed: %v", err)
	}
}

// The backup and the settings name the real cluster's peers, databases and API servers. A rehearsal that ran the
// leader's tasks would, for example, drop the database logins that the real cluster has made since the backup.
func TestRehearsalIsAlone(t *testing.T) {
	must := func(doing string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s failed: %v", doing, err)
		}
	}
	listen := func() net.Listener {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		must("listening", err)
		t.Cleanup(func() { l.Close() })
		return l
	}
	outside := listen() // stands for the peer and the API server
	kubeconfig := filepath.Join(t.TempDir(), "kubeconfig")
	must("writing a kubeconfig", os.WriteFile(kubeconfig, fmt.Appendf(nil, "{current-context: a, "+
		"clusters: [{name: a, cluster: {server: 'https://%s'}}], users: [{name: a, user: {token: a}}], "+
		"contexts: [{name: a, context: {cluster: a, user: a}}]}", outside.Addr()), 0o600))

	// A real member with this state calls the API server. Its own attempts do not reach the listener.
	c, called := testConfig(t), make(chan struct{})
	noteCall := sync.OnceFunc(func() { close(called) })
	source, w, stop := startMember(t, c, func(m *member) {
		m.dialKube = func(context.Context, string, string) (net.Conn, error) {
			noteCall()
			return nil, net.ErrClosed
		}
	})
	_, err := w.PutKubeCluster(t.Context(), identity.KubeCluster{
		Name: "east", Issuer: "https://east.example.org", Audience: "ca", Kubeconfig: kubeconfig, TokenReview: true,
	}, false)
	must("registering a Kubernetes cluster", err)
	_, err = w.PutDatabase(t.Context(), secret.Database{Name: "shop"})
	must("adding a database", err)
	<-called
	path := filepath.Join(source.testDir(), "a.backup")
	source.saveTo(t, path)
	stop()

	c.Cluster.Peers, c.Kubernetes.Kubeconfig = []string{outside.Addr().String()}, kubeconfig
	m, restored, err := restoreForRehearsal(t.Context(), c, t.TempDir(), listen(), path, nil)
	must("restoring", err)
	defer func() { must("closing", m.close()) }()
	must("signing", m.signAlone(t.Context()))

	if len(m.store.KubeClusters()) != 1 || len(m.store.Databases()) != 1 {
		t.Errorf("the restored state has %+v, want the Kubernetes cluster and the database", m.store.Counts())
	}
	if m.server != nil {
		t.Error("the rehearsal made a server, which runs the leader's tasks and connects to databases")
	}
	if got, want := m.store.Revision(), restored.State.Revision; got != want {
		t.Errorf("the revision is %d, want %d, because nothing may write during a rehearsal", got, want)
	}
	if len(m.c.Cluster.Peers) > 0 || m.home != nil {
		t.Errorf("the rehearsal has the peers %q and the home cluster %v, want neither", m.c.Cluster.Peers, m.home)
	}

	// Connections are accepted in order, so one from the rehearsal would come before this one.
	own, err := net.Dial("tcp", outside.Addr().String())
	must("connecting", err)
	defer own.Close()
	first, err := outside.Accept()
	must("accepting", err)
	defer first.Close()
	if first.RemoteAddr().String() != own.LocalAddr().String() {
		t.Errorf("the rehearsal connected to the peer or the API server, from %s", first.RemoteAddr())
	}
}

// TestMemoryForTwo: a rehearsal does not end the member beside it.
func TestMemoryForTwo(t *testing.T) {
	for _, c := range []struct {
		limit, stat string
		ok          bool
	}{
		{"1073741824\n", "anon 100000000\nfile 900000000\n", true},
		{"1073741824\n", "anon 600000000\nfile 1\n", false},
		{"max\n", "anon 600000000\n", true},
		{"", "", true},
	} {
		dir := t.TempDir()
		if c.limit != "" {
			if err := errors.Join(os.WriteFile(filepath.Join(dir, "memory.max"), []byte(c.limit), 0o600),
				os.WriteFile(filepath.Join(dir, "memory.stat"), []byte(c.stat), 0o600)); err != nil {
				t.Fatal(err)
			}
		}
		if err := checkMemory(dir); (err == nil) != c.ok {
			t.Errorf("of %q with %q: %v", c.limit, c.stat, err)
		}
	}
}

// A backup in a bucket can be rehearsed and restored from there.
func TestRestoreFromABucket(t *testing.T) {
	const secret = "the-secret-of-it"
	s := standin.New(t)
	c := testConfig(t)
	m, w, _ := startMember(t, c)
	c.Backup.Key = "file:" + filepath.Join(m.testDir(), "kek")
	c.Backup.Dir = "s3://" + standin.Name + "/prod?endpoint=" + s.URL + "&region=eu-1"
	c.Backup.CAFile, c.Backup.CredentialsFile = s.CAFile, filepath.Join(t.TempDir(), "credentials")
	at, err := backups.Locate(c.Backup)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(c.Backup.CredentialsFile,
		fmt.Appendf(nil, "[default]\naws_access_key_id=%s\naws_secret_access_key=%s\n", standin.ID, secret),
		0o600); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		if _, err := w.CreateEntry(t.Context(), time.Now(), entry(i)); err != nil {
			t.Fatal(err)
		}
	}
	const name = "countersign-ca-1-20270101T000000Z.backup"
	upload, err := at.Create(t.Context(), name, false)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(m.saveBackup(t.Context(), upload), upload.Commit()); err != nil {
		t.Fatal(err)
	}
	newest, err := backups.Choose(t.Context(), c, "")
	if err != nil || newest.Path != at.Path(name) {
		t.Fatalf("the newest is %s, %v", newest.Path, err)
	}
	res, err := Rehearse(t.Context(), c, newest.Path, nil)
	if err != nil || res.Backup.State.Entries != 3 {
		t.Errorf("rehearsed: %+v, %v", res, err)
	}
	// A pod that would begin a new cluster brings this one back from there.
	d, f, _ := newTestFormer(t, "countersign-0", &fakeFormHome{})
	f.c.Backup, f.quiet = c.Backup, 0
	for _, which := range []string{config.RestoreNewest, name} {
		f.c.Backup.Restore = which
		if origin, err := f.formOnce(t.Context(), d); err != nil || !origin.Restored || !exists(d.File("member.json")) {
			t.Errorf("restoring %s: %v", which, err)
		}
		if err := os.RemoveAll(f.c.DataDir); err != nil {
			t.Fatal(err)
		}
	}
}
