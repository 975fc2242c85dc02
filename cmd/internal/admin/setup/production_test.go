package setup

import (
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/config"
)

const (
	someKey  = "\x00\x01 a backup key of 32 bytes \xfb\xff\r\n"
	otherKey = "another backup key, of 32 bytes."
)

func asBase64(key string) string { return base64.StdEncoding.EncodeToString([]byte(key)) + "\n" }

// site is a machine in a directory of the test, with the flags that set it up for production.
type site struct {
	Answers
	t    *testing.T
	root string

	clusterKey string // the backup key of the cluster that a member joins, if it has one
}

func newSite(t *testing.T) *site {
	root := t.TempDir()
	s := &site{t: t, root: root, Answers: Answers{
		Role: RoleFirst, TrustDomain: "example.org", Name: "ca-1", Advertise: "ca-1", Ensure: true,
		Dir: root + "/etc", DataDir: root + "/data", Production: true, BackupKeyFile: root + "/upload",
	}}
	s.put("upload", asBase64(someKey))
	return s
}

// put writes a file below the root. ROOT in the text stands for that directory.
func (s *site) put(name, text string) {
	s.t.Helper()
	put(s.t, filepath.Join(s.root, name), strings.ReplaceAll(text, "ROOT", s.root))
}

func (s *site) share(text string) {
	s.t.Helper()
	s.put("shared.yaml", text)
	s.SharedFile = s.root + "/shared.yaml"
}

// link creates a symbolic link. Both names are below the root.
func (s *site) link(target, name string) {
	s.t.Helper()
	if err := os.Symlink(filepath.Join(s.root, target), filepath.Join(s.root, name)); err != nil {
		s.t.Fatal(err)
	}
}

func (s *site) remove(name string) {
	s.t.Helper()
	if err := os.Remove(filepath.Join(s.root, name)); err != nil {
		s.t.Fatal(err)
	}
}

// files returns the content of each file below the root.
func (s *site) files() map[string]string {
	s.t.Helper()
	all, tree := map[string]string{}, os.DirFS(s.root)
	err := fs.WalkDir(tree, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		if d.Type() == fs.ModeSymlink {
			all[name], err = os.Readlink(filepath.Join(s.root, name))
			return err
		}
		data, err := fs.ReadFile(tree, name)
		all[name] = string(data)
		return err
	})
	if err != nil {
		s.t.Fatal(err)
	}
	return all
}

func (s *site) run() (*Result, error) {
	if s.Role == RoleJoin {
		return piping(s.t, s.Answers, tokenOfClusterWith(s.t, s.clusterKey))
	}
	return piping(s.t, s.Answers, "")
}

func (s *site) succeeds() *Result {
	s.t.Helper()
	result, err := s.run()
	if err != nil {
		s.t.Fatalf("init failed: %v", err)
	}
	return result
}

// fails checks that init fails with all the words, changes nothing, and shows no key.
func (s *site) fails(words ...string) {
	s.t.Helper()
	before := s.files()
	_, err := s.run()
	if err == nil {
		s.t.Fatalf("init succeeded, want an error that says %q", words)
	}

	for _, want := range words {
		if !strings.Contains(err.Error(), want) {
			s.t.Errorf("got the error %q, want one that says %q", err, want)
		}
	}
	if strings.Contains(err.Error(), asBase64(someKey)[:20]) {
		s.t.Errorf("the error shows the key: %v", err)
	}
	if after := s.files(); !maps.Equal(before, after) {
		s.t.Errorf("the failure changed the files from %q to %q", before, after)
	}
}

func (s *site) config() *config.Server {
	s.t.Helper()
	c, err := config.LoadServer(s.service().file)
	if err != nil {
		s.t.Fatal(err)
	}
	return c
}

// key returns the content of a key file, which must be raw and private.
func (s *site) key(name string) string {
	s.t.Helper()
	info, err := os.Lstat(filepath.Join(s.root, name))
	if err != nil || info.Mode() != 0o600 || info.Size() != 32 {
		s.t.Fatalf("%s: got %v with error %v, want 32 bytes with mode 0600", name, info, err)
	}
	return s.files()[name]
}

func TestProductionSetsUpANewMember(t *testing.T) {
	sealKeys := map[string]bool{}
	for _, role := range []string{RoleFirst, RoleJoin} {
		for _, form := range []string{someKey, asBase64(someKey), hex.EncodeToString([]byte(someKey)) + "\r\n"} {
			s := newSite(t)
			s.Role, s.clusterKey = role, someKey
			s.put("upload", form)
			s.put("etc/server.yaml", defaultServer)
			next := strings.Join(s.succeeds().Next, "\n")

			c := s.config()
			want := config.Backup{Dir: packageBackupDir, Every: 6 * time.Hour, Keep: 28}
			if c.Backup != want || c.Seal.Key != "file:"+s.Dir+"/kek" || len(c.Seal.OldKeys) > 0 {
				t.Errorf("%s: seal = %+v and backup = %+v, want a key in --dir and %+v", role, c.Seal, c.Backup, want)
			}
			if role == RoleFirst {
				s.opensBackupsOf(someKey)
			}
			if strings.Contains(s.files()["etc/server.yaml"], "#seal:") {
				t.Errorf("%s: server.yaml still offers a second seal section", role)
			}
			for _, step := range []string{"password manager", "delete " + s.BackupKeyFile, "Copy the"} {
				if !strings.Contains(next, step) {
					t.Errorf("%s: the next steps lack %q:\n%s", role, step, next)
				}
			}
			if strings.Contains(next, "timers") {
				t.Errorf("%s: the next steps speak of timers, which only the package has:\n%s", role, next)
			}
			sealKeys[s.key("etc/kek")] = true
		}
	}
	if len(sealKeys) != 6 || sealKeys[someKey] {
		t.Errorf("six members got %d seal keys, want one of its own for each", len(sealKeys))
	}
}

func TestWithoutProductionSharedKeysAreNotCreated(t *testing.T) {
	s := newSite(t)
	s.Production, s.BackupKeyFile, s.NoBackups = false, "", true
	s.share("seal: {key: 'file:ROOT/etc/kek'}")
	if next := s.succeeds().Next; len(next) > 0 {
		t.Errorf("next = %q, want none", next)
	}
	if files := s.files(); len(files) != 4 || s.config().Backup.Dir != "" {
		t.Errorf("got the files %q, want only a grant and a server.yaml without backups", files)
	}
}

func TestProductionRejectsBadInput(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(*site)
		want    string
	}{
		"no backup key":     {func(s *site) { s.BackupKeyFile = "" }, "requires --backup-key-file"},
		"missing file":      {func(s *site) { s.remove("upload") }, "no such file"},
		"empty file":        {func(s *site) { s.put("upload", "") }, "32 raw bytes"},
		"part of a key":     {func(s *site) { s.put("upload", asBase64(someKey)[:40]) }, "the whole key"},
		"empty input":       {func(s *site) { s.BackupKeyFile = "-" }, "standard input must contain"},
		"no decision":       {func(s *site) { s.Production, s.BackupKeyFile = false, "" }, "--no-backups instead"},
		"both decisions":    {func(s *site) { s.NoBackups = true }, "only one of them"},
		"two inputs":        {func(s *site) { s.Role, s.BackupKeyFile = RoleJoin, "-" }, "both the token and"},
		"the key as a name": {func(s *site) { s.BackupKeyFile = asBase64(someKey) }, "not the key itself"},
		"a bad address":     {func(s *site) { s.Advertise = "0.0.0.0" }, "wildcard"},
		"keys in the data":  {func(s *site) { s.DataDir = s.root }, "seal.key is in the data directory"},
		"another key": {
			func(s *site) { s.Role = RoleJoin; s.put("etc/backup.key", otherKey) }, "different backup key",
		},
		"an agent": {
			func(s *site) { s.Answers = Answers{Role: RoleAgent, Dir: s.Dir, Production: true} }, "only a member",
		},
		"damaged backup key": {
			func(s *site) { s.Role = RoleJoin; s.put("etc/backup.key", someKey[:9]) }, "never replaces",
		},
		"damaged seal key": {func(s *site) { s.put("etc/kek", "") }, "never replaces"},
		"a keyring":        {func(s *site) { s.put("data/keyring", "x") }, "could not decrypt"},
		"a link": {
			func(s *site) { s.put("etc/x", otherKey); s.link("etc/x", "etc/kek") }, "not a regular file",
		},
		"the seal key as the backup key": {
			func(s *site) { s.put("etc/kek", someKey); s.BackupKeyFile = s.Dir + "/kek" }, "is a seal key",
		},
		"the seal key by a path that leaves a link": {
			func(s *site) {
				s.put("etc/kek", someKey)
				s.put("etc/sub/x", "")
				s.link("etc/sub", "l")
				s.BackupKeyFile = s.root + "/l/../kek"
			},
			"is a seal key",
		},
		"an old seal key as the backup key": {
			func(s *site) { s.share("seal: {old_keys: ['file:ROOT/upload']}") }, "is a seal key",
		},
		"a data directory that links to the keys": {
			func(s *site) { s.put("etc/x", ""); s.link("etc", "data") }, "seal.key is in the data directory",
		},
		"one file for both, through a link": {
			func(s *site) {
				s.put("etc/x", "")
				s.link("etc", "l")
				s.share("seal: {key: 'file:ROOT/l/b'}\nbackup: {key: 'file:ROOT/etc/b'}")
			},
			"of its own",
		},
		"a host in a key's URI": {
			func(s *site) { s.share("seal: {key: 'file://mntROOT/kek'}") }, "does not have the form file:/PATH",
		},
		"shared file for a key": {
			func(s *site) { s.share("backup: {key: 'file:ROOT/b'}"); s.BackupKeyFile = "" }, "requires --backup-key",
		},
		"shared seal key only": {
			func(s *site) { s.share("seal: {key: 'awskms:k'}"); s.BackupKeyFile = "" }, "requires --backup-key",
		},
		"unused backup key": {func(s *site) { s.share("backup: {key: 'awskms:k'}") }, "would not be used"},
		"one file for both": {
			func(s *site) { s.Role = RoleJoin; s.share("seal: {key: 'file://ROOT/etc/backup.key'}") }, "of its own",
		},
		"shared key in data":  {func(s *site) { s.share("seal: {key: 'file:ROOT/data/kek'}") }, "data directory"},
		"shared empty dir":    {func(s *site) { s.share("backup: {dir: ''}") }, "backup.dir is not set"},
		"a missing directory": {func(s *site) { s.share("seal: {key: 'file:ROOT/mnt/kek'}") }, "mount its directory"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			c.prepare(s)
			s.fails(c.want)
		})
	}
}

func TestProductionLeavesSettingsToTheSharedFile(t *testing.T) {
	settings := []struct{ section, line string }{
		{"seal", "key: file:ROOT/keys/seal"}, {"backup", "key: file:ROOT/keys/backup"},
		{"backup", "dir: /srv/backups"}, {"backup", "every: 1h"}, {"backup", "keep: 3"},
	}
	for subset := range 1 << len(settings) {
		shared, section := "x509_ttl: 2h\n", ""
		for i, setting := range settings {
			if subset>>i&1 == 0 {
				continue
			}
			if setting.section != section {
				section = setting.section
				shared += section + ":\n"
			}
			shared += "  " + setting.line + "\n"
		}

		s := newSite(t)
		s.put("keys/.keep", "")
		s.share(shared)
		s.succeeds()

		c := s.config() // it rejects a setting that is in both files
		below := "file:" + s.root + "/"
		s.key(strings.TrimPrefix(c.Seal.Key, below))
		if c.Backup.Key == "" {
			s.opensBackupsOf(someKey)
		} else if got := s.key(strings.TrimPrefix(c.Backup.Key, below)); got != someKey {
			t.Errorf("with\n%sgot the key %q in the file that the settings name, want the given one", shared, got)
		}
		if len(s.files()) != 7 {
			t.Errorf("with\n%sgot the files %q, want one for each of the two keys", shared, s.files())
		}
		if c.Backup.Dir == "" || c.Backup.Every > 6*time.Hour || (c.Backup.Keep != 3 && c.Backup.Keep != 28) {
			t.Errorf("with\n%sbackup = %+v, want a schedule", shared, c.Backup)
		}
		if s.succeeds().Changed {
			t.Errorf("with\n%sthe second run changed something", shared)
		}
	}
}

func TestProductionWithKeysThatAreNoFiles(t *testing.T) {
	s := newSite(t)
	s.share("seal: {key: 'awskms:alias/seal'}\nbackup: {key: 'awskms:alias/backup'}")
	s.BackupKeyFile = ""
	s.succeeds()
	if files := s.files(); len(files) != 4 || s.config().Backup.Dir != packageBackupDir {
		t.Errorf("got the files %q, want only a grant and a server.yaml with a schedule", files)
	}
}

// Each file that init writes may be the last before a crash.
func TestProductionNeverReplacesAKey(t *testing.T) {
	for _, missing := range [][]string{nil, {"server.yaml"}, {"server.yaml", "kek"}, {"backup-key.sealed"}} {
		s := newSite(t)
		s.succeeds()
		for _, name := range missing {
			s.remove("etc/" + name)
		}
		before := s.files()

		s.put("upload", hex.EncodeToString([]byte(someKey)))
		if changed := s.succeeds().Changed; changed != (missing != nil) {
			t.Errorf("without %q: changed = %t", missing, changed)
		}
		if old, had := before["etc/kek"]; had && s.key("etc/kek") != old {
			t.Errorf("without %q: the seal key was replaced", missing)
		}
		s.opensBackupsOf(someKey)

		s.put("upload", asBase64(otherKey))
		s.fails("different backup key")
	}

	path := filepath.Join(t.TempDir(), "kek")
	put(t, path, otherKey) // after the checks, as by a second init
	err := keyFile{path: path, key: []byte(someKey)}.write(os.Geteuid())
	if got, _ := os.ReadFile(path); !errors.Is(err, fs.ErrExist) || string(got) != otherKey {
		t.Errorf("got the key %q and error %v, want the first key and an error", got, err)
	}
}

func TestProductionNeverAdvisesDeletingTheInstalledKey(t *testing.T) {
	s := newSite(t)
	s.Role = RoleJoin
	if next := fmt.Sprint(s.succeeds().Next); !strings.Contains(next, "delete") {
		t.Errorf("got the steps %s, want one that deletes the uploaded copy", next)
	}

	s.put("etc/sub/x", "")
	s.link("etc/sub", "l")
	s.BackupKeyFile = s.root + "/l/../backup.key"
	if next := fmt.Sprint(s.succeeds().Next); strings.Contains(next, "delete") {
		t.Errorf("got the steps %s, want none that deletes the installed key", next)
	}
}

func TestProductionAdoptsAKeyThatIsInPlace(t *testing.T) {
	s := newSite(t)
	s.Role = RoleJoin
	s.put("etc/backup.key", asBase64(someKey))
	s.BackupKeyFile = s.Dir + "/backup.key"
	if err := os.Chmod(s.BackupKeyFile, 0o644); err != nil {
		t.Fatal(err)
	}

	if next := fmt.Sprint(s.succeeds().Next); strings.Contains(next, "delete") {
		t.Errorf("init advises deleting the installed key: %s", next)
	}
	if got := s.key("etc/backup.key"); got != someKey {
		t.Errorf("got the key %q, want the same key, raw", got)
	}
}

func TestProductionOnAMemberWithData(t *testing.T) {
	s := newSite(t)
	s.Role = RoleJoin
	s.succeeds()
	s.put("data/member.json", "")
	s.put("data/keyring", "")
	s.put("etc/server.yaml", s.files()["etc/server.yaml"]+"x509_ttl: 2h\n")
	s.put("etc/backup.key", hex.EncodeToString([]byte(someKey)))
	if result := s.succeeds(); result.Changed || !result.Joined {
		t.Errorf("result = %+v, want a member that has joined and is unchanged", result)
	}

	s.remove("etc/kek")
	s.fails("does not exist", "Restore the key file")
}

func TestProductionDoesNotConvertAMember(t *testing.T) {
	const seal, key, dir = "seal: {key: 'file:ROOT/etc/kek'}\n", "key: 'file:ROOT/etc/backup.key'", "dir: /srv/backups"
	for gap, settings := range map[string]string{
		"seal.key is in the data directory":  "backup: {" + key + ", " + dir + "}",
		"backup.key names no key of its own": seal + "backup: {key: 'file:ROOT/etc/kek', " + dir + "}",
		"backup.dir is not set":              seal + "backup: {" + key + "}",
	} {
		s := newSite(t)
		s.Role = RoleJoin
		s.put("etc/server.yaml", "version: 1\ntrust_domain: example.org\nname: ca-1\nadvertise: ca-1:8443\n"+
			"join_token_file: ROOT/etc/server.token\ndata_dir: ROOT/data\n"+settings)
		s.fails(gap, convertSteps, "move the file away")

		s.put("data/member.json", "")
		s.fails(gap, convertSteps)
		if _, err := s.run(); err == nil || strings.Contains(err.Error(), "move the file") {
			t.Errorf("got the error %v, want one that does not advise a member with data to start over", err)
		}
	}
}

func TestFirstMemberThatLostItsDataIsToldHowToJoin(t *testing.T) {
	s := newSite(t)
	s.Peers = []string{"ca-2"}
	s.succeeds()
	sealKey, line := s.key("etc/kek"), "join_token_file: "+s.Dir+"/server.token"

	s.Role, s.Peers, s.clusterKey = RoleJoin, nil, someKey
	s.put("data/member.json", "")
	if _, err := s.run(); err == nil || strings.Contains(err.Error(), "add the line") {
		t.Errorf("with data: got the error %v, want one without that advice", err)
	}
	s.remove("data/member.json")
	s.fails(`add the line "` + line + `"`)

	s.put("etc/server.yaml", s.files()["etc/server.yaml"]+line+"\n")
	s.succeeds()
	if s.files()["etc/server.token"] == "" || s.key("etc/kek") != sealKey {
		t.Errorf("got the files %q, want a stored token and the old seal key", s.files())
	}
}

// The reference lists the lines to remove from server.yaml before a shared file can have them.
func TestSharingTheSettingsLater(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/reference/members.md")
	if err != nil {
		t.Fatal(err)
	}
	block := regexp.MustCompile("(?s)`init` writes these[^`]*```yaml\n(.*?)```").FindSubmatch(page)
	if block == nil {
		t.Fatal("the reference does not list the lines that init writes")
	}

	s := newSite(t)
	s.succeeds()
	want := s.config()
	lines := strings.ReplaceAll(string(block[1]), "/etc/countersign", s.Dir)
	s.share(lines)
	own := s.files()["etc/server.yaml"] + "shared_file: " + s.SharedFile + "\n"
	s.put("etc/server.yaml", own)
	s.fails("seal.key is also set", "backup.keep is also set")

	s.put("etc/server.yaml", strings.Replace(own, lines, "", 1))
	if got := s.config(); got.Backup != want.Backup || !reflect.DeepEqual(got.Seal, want.Seal) {
		t.Errorf("got %+v and %+v, want %+v and %+v", got.Seal, got.Backup, want.Seal, want.Backup)
	}
	if s.succeeds().Changed {
		t.Error("init changed something after the settings had moved")
	}
}
