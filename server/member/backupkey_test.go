package member

import (
	"bytes"
	"encoding/base64"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
)

const (
	firstBackupKey  = "the first backup key, 32 bytes.."
	secondBackupKey = "the second backup key, 32 bytes."
)

func fingerprintOf(key string) string { return keyfile.Fingerprint([]byte(key)) }

func (m *testMember) setBackupKey(t *testing.T, key string, replace bool) error {
	t.Helper()
	req := &adminv1.SetBackupKeyRequest{Key: []byte(key), Replace: replace}
	_, err := adminv1.NewBackupKeysClient(m.adminConn(t)).SetBackupKey(t.Context(), req)
	return err
}

func (m *testMember) awaitCopyOf(t *testing.T, key string) {
	t.Helper()
	until(t, m.c.Name+" has a copy of the backup key", func() bool {
		got, _ := sealkey.BackupKeyFingerprint(sealkey.MemberCopy(m.c))
		return got == fingerprintOf(key)
	})
}

func (m *testMember) end(t *testing.T) {
	t.Helper()
	m.stop()
	if err := <-m.done; err != nil {
		t.Fatal(err)
	}
}

func (m *testMember) memberToken(t *testing.T) string {
	t.Helper()
	res, err := m.adminClient(t).CreateToken(t.Context(), &adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
	if err != nil {
		t.Fatal(err)
	}
	return res.Token
}

func writePrivate(t *testing.T, path, content string) string {
	t.Helper()
	err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// opens returns why the keys of c do not decrypt a backup, or nil. A key stands for the user's copy, given with --key.
func opens(t *testing.T, c config.Server, file, key string) error {
	t.Helper()
	if key != "" {
		c.Backup.Key = "file:" + writePrivate(t, filepath.Join(t.TempDir(), "key"), key)
	}
	f, err := os.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	_, err = backups.Verify(t.Context(), &c, f, spiffeid.TrustDomain{}, nil)
	return err
}

// storeAsInitDoes leaves a seal key and a wrapped backup key beside the member's settings, and returns the setting.
func storeAsInitDoes(t *testing.T, dir, key string) string {
	t.Helper()
	uri := "file:" + filepath.Join(dir, "kek")
	writePrivate(t, filepath.Join(dir, "kek"), strings.Repeat("k", 32))
	sealKey, err := seal.OpenKEK(t.Context(), uri, seal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	wrapped, err := sealkey.WrapBackupKey(t.Context(), sealKey, "leak.test", []byte(key))
	if err != nil {
		t.Fatal(err)
	}
	writePrivate(t, filepath.Join(dir, sealkey.BackupKeyFile), string(wrapped))
	return "seal: {key: '" + uri + "'}\n"
}

// TestBackupKeyOfACluster takes a key from init through a join, new data and seal keys, a replacement and a restore.
func TestBackupKeyOfACluster(t *testing.T) {
	t.Parallel()
	dir, unchanged := shortDir(t), func(*member) {}
	settings := storeAsInitDoes(t, filepath.Join(dir, "a"), firstBackupKey)
	a := startHere(t, dir, "a", settings+"backup: {dir: "+shortDir(t)+"}\n", unchanged)

	token := a.memberToken(t)
	if content, err := node.ParseToken(token); err != nil || content.BackupKey != fingerprintOf(firstBackupKey) {
		t.Errorf("the token names the backup key %q (%v), want that of init", content.BackupKey, err)
	} else if content.TrustDomain != "leak.test" {
		t.Errorf("the token names the trust domain %q, want leak.test", content.TrustDomain)
	}
	join := "join_token_file: " + writePrivate(t, filepath.Join(dir, "token"), token) + "\n"
	b := startHere(t, dir, "b", join, unchanged)
	b.awaitCopyOf(t, firstBackupKey)

	early := filepath.Join(dir, "early")
	b.saveTo(t, early)
	for name, err := range map[string]error{
		"the user's copy": opens(t, config.Server{}, early, firstBackupKey),
		"the files of a":  opens(t, *a.c, early, ""),
		"the files of b":  opens(t, *b.c, early, ""),
	} {
		if err != nil {
			t.Errorf("opening a backup of b with %s: %v", name, err)
		}
	}
	if _, err := Rehearse(t.Context(), b.c, early, nil); err != nil {
		t.Errorf("the rehearsal: %v", err)
	}

	// Only a request to replace the key does so.
	if err := b.setBackupKey(t, firstBackupKey, false); err != nil {
		t.Errorf("setting the same key again: %v", err)
	}
	if err := b.setBackupKey(t, secondBackupKey, false); status.Code(err) != codes.AlreadyExists {
		t.Errorf("setting another key: %v, want AlreadyExists", err)
	}
	if err := b.setBackupKey(t, "short", true); status.Code(err) != codes.InvalidArgument {
		t.Errorf("setting a short key: %v, want InvalidArgument", err)
	}
	if err := b.setBackupKey(t, secondBackupKey, true); err != nil {
		t.Fatal(err)
	}
	a.awaitCopyOf(t, secondBackupKey)
	b.awaitCopyOf(t, secondBackupKey)

	// The key outlasts its data key. The restart of a must not bring back the key of init.
	rotation, err := a.adminClient(t).RotateSeal(t.Context(), &adminv1.Empty{})
	for err == nil {
		_, err = rotation.Recv()
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
	until(t, "the old data key is dropped", func() bool {
		_, err := a.adminClient(t).DropSeal(t.Context(), &adminv1.Empty{})
		return err == nil && len(a.data.Keyring.Terms()) == 1
	})
	a.end(t)
	newSealKey := "file:" + filepath.Join(dir, "a", "kek2")
	a = startHere(t, dir, "a", "seal: {key: '"+newSealKey+"', old_keys: ['"+a.c.Seal.Key+"']}\n", unchanged)
	late := filepath.Join(dir, "late")
	a.saveTo(t, late)
	until(t, "the copy is wrapped under the new seal key", func() bool { return opens(t, *a.c, late, "") == nil })
	if err := opens(t, config.Server{}, late, secondBackupKey); err != nil {
		t.Errorf("opening a later backup with the new key: %v", err)
	}
	if err := opens(t, config.Server{}, late, firstBackupKey); !errors.Is(err, seal.ErrOpen) {
		t.Errorf("opening a later backup with the replaced key: %v, want ErrOpen", err)
	}
	a.end(t)
	b.end(t)
	for _, key := range []string{firstBackupKey, secondBackupKey} {
		if file := fileWith(t, dir, key); file != "" {
			t.Errorf("%s shows a backup key", file)
		}
	}

	// A restore brings the earlier key back, and says so.
	c := testConfig(t)
	c.TrustDomain, c.Backup.Key = "leak.test", ""
	d := dirOf(t, c)
	d.KeysOf = &config.Server{Backup: config.Backup{Key: "file:" + writePrivate(t, dir+"/saved.key", firstBackupKey)}}
	res, err := d.Restore(t.Context(), c, early, time.Now(), nil)
	if err != nil {
		t.Fatal(err)
	}
	steps := strings.Join(res.Next, "\n")
	if !strings.Contains(steps, fingerprintOf(firstBackupKey)+" is in force again") {
		t.Errorf("the steps do not name the backup key:\n%s", steps)
	}
	restored, _, _ := startMember(t, c)
	restored.saveTo(t, filepath.Join(dir, "restored"))
	if err := opens(t, config.Server{}, filepath.Join(dir, "restored"), firstBackupKey); err != nil {
		t.Errorf("opening a backup of the restored cluster: %v", err)
	}
}

// fileWith returns a file below dir that contains the text or its base64, or "".
func fileWith(t *testing.T, dir, text string) (found string) {
	t.Helper()
	encoded := []byte(base64.RawStdEncoding.EncodeToString([]byte(text)))
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if bytes.Contains(content, []byte(text)) || bytes.Contains(content, encoded) {
			found = path
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

func TestBackupNeedsAKeyThatOutlivesTheMember(t *testing.T) {
	t.Parallel()
	c := testConfig(t)
	c.Backup.Key = ""
	m, _, stop := startMember(t, c)
	err := m.saveRequested(t.Context(), io.Discard)
	if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "--key-file") {
		t.Errorf("got the error %v, want one that names the flag", err)
	}
	if err := m.saveWithKey(t.Context(), io.Discard, []byte(firstBackupKey)); err != nil {
		t.Errorf("with the admin's key: %v", err)
	}
	stop()

	c.Backup.Key = c.Seal.Key
	m, _, _ = startMember(t, c)
	if err := m.saveRequested(t.Context(), io.Discard); err != nil {
		t.Errorf("with backup.key: %v", err)
	}
	var saved bytes.Buffer
	err = m.saveWithKey(t.Context(), &saved, []byte(firstBackupKey))
	if !errors.Is(err, identity.ErrPrecondition) || saved.Len() > 0 {
		t.Errorf("the admin's key beside backup.key gave %d bytes and the error %v, want a refusal", saved.Len(), err)
	}
}

func TestAdminsKeyDoesNotGetAroundASealKeyInVault(t *testing.T) {
	t.Parallel()
	v, dir := newStandIn(t), shortDir(t)
	m := startHere(t, dir, "a", "backup: {dir: "+shortDir(t)+"}\n"+v.settings(t, dir), func(*member) {})
	err := m.saveWithKey(t.Context(), io.Discard, []byte(firstBackupKey))
	if !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("saving with the admin's key: %v, want a refusal", err)
	}
	m.end(t)
}

func TestScheduleWithoutABackupKey(t *testing.T) {
	t.Parallel()
	dir, unchanged := shortDir(t), func(*member) {}
	schedule := "backup: {dir: " + shortDir(t) + "}\n"

	m := launchHere(t, dir, "a", schedule, unchanged)
	select {
	case <-m.ready:
		t.Fatal("the member has created a CA whose backups only its seal key opens")
	case err := <-m.done:
		if !errors.Is(err, errCannotBootstrap) || !strings.Contains(err.Error(), "backup.key") {
			t.Fatalf("the first start ended with %v, want a refusal that names backup.key", err)
		}
	}

	// A member that has a CA starts with that schedule and follows it, but nothing calls that a success.
	startHere(t, dir, "a", "", unchanged).end(t)
	m = startHere(t, dir, "a", schedule, unchanged)
	rehearse := func(c config.Server, revision uint64) error {
		t.Helper()
		until(t, "a backup is made", func() bool { return m.backups.Covered() >= revision })
		newest, err := backups.Choose(t.Context(), &c, "")
		if err == nil {
			_, err = Rehearse(t.Context(), &c, newest.Path, nil)
		}
		return err
	}
	if err := rehearse(*m.c, 1); err == nil || !strings.Contains(err.Error(), "only this member's seal key") {
		t.Errorf("the rehearsal returned %v, want a failure that names the seal key", err)
	}
	until(t, "check warns", func() bool { return strings.Contains(m.findings(t, "backups"), "warning member a") })

	sealKey, err := os.ReadFile(m.data.File("kek"))
	if err != nil {
		t.Fatal(err)
	}
	withCopy := *m.c
	withCopy.Backup.Key = "file:" + writePrivate(t, filepath.Join(dir, "copy"), string(sealKey))
	if err := rehearse(withCopy, 1); err != nil {
		t.Errorf("the rehearsal with a copy of the seal key: %v", err)
	}

	// The advice of both cures it without a restart.
	if err := m.setBackupKey(t, firstBackupKey, false); err != nil {
		t.Fatal(err)
	}
	m.awaitCopyOf(t, firstBackupKey)
	stored, _ := m.store.BackupKey()
	if err := rehearse(*m.c, stored.Revision); err != nil {
		t.Errorf("the rehearsal with a backup key: %v", err)
	}
	until(t, "check is content", func() bool { return !strings.Contains(m.findings(t, "backups"), "warning") })
	m.end(t)
}

func TestSealKeyIsNoBackupKey(t *testing.T) {
	t.Parallel()
	dir := shortDir(t)
	sealKey := writePrivate(t, filepath.Join(dir, "kek"), secondBackupKey)
	m := startHere(t, dir, "a", "seal: {key: 'file:"+sealKey+"'}\n", func(*member) {})

	err := m.setBackupKey(t, secondBackupKey, false)
	if err == nil || !strings.Contains(err.Error(), "this member's seal key") {
		t.Errorf("setting the seal key as the backup key: %v, want a refusal", err)
	}
	if err := m.setBackupKey(t, firstBackupKey, false); err != nil {
		t.Errorf("setting another key: %v", err)
	}
	m.end(t)
}

func TestSettingWinsOverTheClustersKey(t *testing.T) {
	t.Parallel()
	dir := shortDir(t)
	own := writePrivate(t, filepath.Join(dir, "own.key"), secondBackupKey)
	m := startHere(t, dir, "a", "backup: {key: 'file:"+own+"'}\n", func(*member) {})
	if err := m.setBackupKey(t, firstBackupKey, false); err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(dir, "backup")
	m.saveTo(t, file)
	if err := opens(t, config.Server{}, file, secondBackupKey); err != nil {
		t.Errorf("opening the backup with the key of the setting: %v", err)
	}
	if err := opens(t, config.Server{}, file, firstBackupKey); !errors.Is(err, seal.ErrOpen) {
		t.Errorf("opening the backup with the cluster's key: %v, want ErrOpen", err)
	}
	m.end(t)
}

func TestJoiningMemberGivesTheClusterNoKey(t *testing.T) {
	t.Parallel()
	dir, unchanged := shortDir(t), func(*member) {}
	a := startHere(t, dir, "a", "", unchanged)
	leftover := storeAsInitDoes(t, filepath.Join(dir, "b"), firstBackupKey)
	token := writePrivate(t, filepath.Join(dir, "token"), a.memberToken(t))
	b := startHere(t, dir, "b", leftover+"join_token_file: "+token+"\n", unchanged)

	if err := b.adoptBackupKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	_, err := adminv1.NewBackupKeysClient(a.adminConn(t)).GetBackupKey(t.Context(), &adminv1.GetBackupKeyRequest{})
	if status.Code(err) != codes.NotFound {
		t.Errorf("asking for the cluster's key: %v, want NotFound", err)
	}
	b.end(t)
	a.end(t)
}
