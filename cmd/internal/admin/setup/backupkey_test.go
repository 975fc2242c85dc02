package setup

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/server/member/sealkey"
)

const (
	initCopy   = "etc/" + sealkey.BackupKeyFile
	memberCopy = "data/" + sealkey.BackupKeyFile
)

// tokenOfClusterWith returns a member's token of a cluster that has the given backup key, or none.
func tokenOfClusterWith(t *testing.T, key string) string {
	t.Helper()
	content, err := node.ParseToken(token(t, identity.JoinServer))
	if err != nil {
		t.Fatal(err)
	}
	if key != "" {
		content.BackupKey = keyfile.Fingerprint([]byte(key))
	}
	text, err := node.FormatToken(content)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// opensBackupsOf checks that the machine's files decrypt what the key has encrypted, and that none shows the key.
func (s *site) opensBackupsOf(key string) {
	s.t.Helper()
	ctx := s.t.Context()
	writer, err := sealkey.BackupKEK([]byte(key))
	if err != nil {
		s.t.Fatal(err)
	}
	ciphertext, err := writer.Wrap(ctx, []byte("text"), nil)
	if err != nil {
		s.t.Fatal(err)
	}

	reader, closeKey, err := sealkey.OpenBackup(ctx, s.config())
	if err != nil {
		s.t.Fatal(err)
	}
	defer closeKey()
	if _, err := reader.Unwrap(ctx, ciphertext, nil); err != nil {
		s.t.Errorf("the machine's keys do not open a backup: %v", err)
	}
	s.showsNowhere(key)
}

func (s *site) showsNowhere(key string) {
	s.t.Helper()
	for name, text := range s.files() {
		if name != "upload" && (strings.Contains(text, key) || strings.Contains(text, asBase64(key)[:40])) {
			s.t.Errorf("%s shows the backup key", name)
		}
	}
}

func TestFirstMemberStoresTheKeyWrapped(t *testing.T) {
	for _, production := range []bool{true, false} {
		s := newSite(t)
		s.Production = production
		next := strings.Join(s.succeeds().Next, "\n")
		s.opensBackupsOf(someKey)
		if key := s.config().Backup.Key; key != "" || !strings.Contains(next, "delete "+s.BackupKeyFile) {
			t.Errorf("backup.key is %q and the next steps are %q, want no setting, and a deletion", key, next)
		}

		s.BackupKeyFile = ""
		if s.succeeds().Changed {
			t.Error("repeating the command without the key changed something")
		}
	}
}

func TestFirstMemberTakesTheKeyFromStandardInput(t *testing.T) {
	s := newSite(t)
	s.Production, s.BackupKeyFile = false, "-"
	run := func(key string) (*Result, error) {
		a := s.Answers
		return a.Run(t.Context(), strings.NewReader(asBase64(key)), io.Discard, io.Discard)
	}

	result, err := run(someKey)
	if err != nil {
		t.Fatal(err)
	}
	s.opensBackupsOf(someKey)
	if next := fmt.Sprint(result.Next); s.config().Backup.Dir != packageBackupDir || strings.Contains(next, "delete") {
		t.Errorf("backup = %+v and next = %s, want a schedule, and no file to delete", s.config().Backup, next)
	}

	if result, err := run(someKey); err != nil || result.Changed {
		t.Errorf("the second run returned %+v and %v, want no change", result, err)
	}
	if _, err := run(otherKey); err == nil || !strings.Contains(err.Error(), "different backup key") {
		t.Errorf("another key: got the error %v, want a refusal", err)
	}
}

func TestJoinNeedsOnlyItsTokenAndAddress(t *testing.T) {
	for name, c := range map[string]struct {
		clusterKey string
		noBackups  bool
		wantDir    string
	}{
		"a cluster with a key":    {clusterKey: someKey, wantDir: packageBackupDir},
		"a cluster without a key": {},
		"--no-backups":            {clusterKey: someKey, noBackups: true},
	} {
		content, err := node.ParseToken(tokenOfClusterWith(t, c.clusterKey))
		if err != nil {
			t.Fatal(err)
		}
		content.TrustDomain = "token.example"
		text, err := node.FormatToken(content)
		if err != nil {
			t.Fatal(err)
		}

		s := newSite(t)
		s.Role, s.Production, s.BackupKeyFile, s.NoBackups = RoleJoin, false, "", c.noBackups
		if _, err := piping(t, s.Answers, text); err == nil || !strings.Contains(err.Error(), "token.example, not") {
			t.Errorf("%s: another trust domain: got the error %v, want one that names both", name, err)
		}

		s.TrustDomain = ""
		s.fails("--trust-domain is required") // the token of a cluster below feature level 11
		result, err := piping(t, s.Answers, text)
		if err != nil {
			t.Fatalf("%s: the join failed: %v", name, err)
		}
		if told := strings.Contains(fmt.Sprint(result.Next), "saves no backups"); told != (c.clusterKey == "") {
			t.Errorf("%s: next = %q, want a step about missing backups only without a key", name, result.Next)
		}
		if got := s.config(); got.TrustDomain != "token.example" || got.Backup.Dir != c.wantDir {
			t.Errorf("%s: got %s with backups in %q, want token.example and %q",
				name, got.TrustDomain, got.Backup.Dir, c.wantDir)
		}
	}
}

func TestNewClusterDoesNotTakeALeftoverKey(t *testing.T) {
	s := newSite(t)
	s.succeeds()
	s.remove("etc/server.yaml")
	s.Production, s.BackupKeyFile, s.NoBackups = false, "", true
	s.fails("the backup key of an earlier setup")

	s.put(initCopy, "{")
	s.fails("damaged", "Move that file away")
}

func TestInitFailsIfItCannotUseTheSealKey(t *testing.T) {
	s := newSite(t)
	s.share("seal: {key: 'transit:transit/seal', vault: {address: 'https://127.0.0.1:1', token_file: ROOT/none}}")
	s.fails("cannot encrypt the backup key with seal.key")
}

func TestJoinGetsTheKeyFromTheCluster(t *testing.T) {
	for _, production := range []bool{true, false} {
		for _, givesKey := range []bool{true, false} {
			s := newSite(t)
			s.Role, s.Production, s.clusterKey = RoleJoin, production, someKey
			if !givesKey {
				s.BackupKeyFile = ""
			}
			s.succeeds()
			s.showsNowhere(someKey)
			if key := s.config().Backup.Key; key != "" || s.files()[initCopy] != "" {
				t.Errorf("backup.key is %q and the files are %q, want no key of its own", key, s.files())
			}
			if _, err := piping(t, s.Answers, tokenOfClusterWith(t, someKey)); err != nil {
				t.Errorf("repeating the command: %v", err)
			}

			s.BackupKeyFile = s.root + "/upload"
			s.put("upload", asBase64(otherKey))
			s.fails("different backup key than the cluster has", keyfile.Fingerprint([]byte(someKey)))
		}
	}
}

// A cluster that began with an earlier release may have no key, and its members then read theirs from a file.
func TestJoinToAClusterWithoutAKey(t *testing.T) {
	s := newSite(t)
	s.Role, s.Production = RoleJoin, false
	s.fails("no backup key in this member's cluster")

	s.Production, s.BackupKeyFile = true, ""
	s.fails("requires --backup-key-file", "the cluster had no backup key")

	s.BackupKeyFile = s.root + "/upload"
	s.succeeds()
	got, want := s.config().Backup.Key, "file:"+s.Dir+"/backup.key"
	if got != want || s.key("etc/backup.key") != someKey {
		t.Errorf("backup.key is %q, want %q with the raw key", got, want)
	}

	// A member that is rebuilt with its settings has the key already.
	s.BackupKeyFile, s.clusterKey = "", someKey
	s.succeeds()
}

func TestMemberWithDataComparesWithItsOwnCopy(t *testing.T) {
	replaced := newSite(t)
	replaced.put("upload", otherKey)
	replaced.succeeds()

	s := newSite(t)
	s.succeeds()
	s.put("data/member.json", "")
	s.put(memberCopy, replaced.files()[initCopy])
	s.fails("different backup key than the cluster has")

	s.put("upload", otherKey)
	if s.succeeds().Changed {
		t.Error("init changed the files of a member that has run")
	}
}

func TestOnlyAMemberWithDataDoesWithoutTheGivenFile(t *testing.T) {
	s := newSite(t)
	s.succeeds()
	s.remove("upload")
	s.fails("reading --backup-key-file")

	s.put("data/member.json", "")
	if s.succeeds().Changed {
		t.Error("repeating the command after the deletion of the file changed something")
	}
}

func TestInitDoesNotGiveARunningClusterAKey(t *testing.T) {
	s := newSite(t)
	s.succeeds()
	s.remove(initCopy)
	s.put("data/member.json", "")
	s.fails("gives one only to a new cluster", backupKeyPage)
}

func TestJoinWithASharedBackupKeyGetsTheSchedule(t *testing.T) {
	s := newSite(t)
	s.Role, s.Production, s.BackupKeyFile = RoleJoin, false, ""
	s.share("backup: {key: 'file:ROOT/etc/shared.key'}")
	s.fails("requires --backup-key-file", "shared.key")

	s.put("etc/shared.key", someKey)
	s.succeeds()
	if got := s.config().Backup.Dir; got != packageBackupDir {
		t.Errorf("backup.dir is %q, want %q", got, packageBackupDir)
	}
}
