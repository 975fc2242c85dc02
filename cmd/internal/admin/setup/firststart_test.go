package setup

import (
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/server/firststart"
	"countersign.io/countersign/store/seal"
)

const grantFile = "data/" + firststart.FileName

func newPlainSite(t *testing.T) *site {
	s := newSite(t)
	s.Production, s.BackupKeyFile = false, ""
	return s
}

func TestOnlyNewSettingsGrantAFirstStart(t *testing.T) {
	for _, s := range []*site{newSite(t), newPlainSite(t)} {
		s.put("etc/server.yaml", defaultServer)
		s.put("etc/server.yaml.started", "") // by a trial
		s.succeeds()
		if note, err := firststart.Read(s.DataDir); err != nil || note.State != firststart.Granted {
			t.Fatalf("the note is %+v, %v, want a grant", note, err)
		}
		// Files of earlier releases are recognized by this text, so it is spelled out here.
		const comment = "\n# Neither of these can change once the member has data.\n"
		files := s.files()
		_, marked := files["etc/server.yaml.started"]
		if marked || !strings.Contains(files["etc/server.yaml"], comment) {
			t.Errorf("got the files %q, want settings that need a grant, and no mark of the trial", files)
		}

		// The member has run, and its disk is not mounted.
		s.remove(grantFile)
		s.put("etc/server.yaml.started", "")
		changed := s.succeeds().Changed
		files = s.files()
		if _, marked := files["etc/server.yaml.started"]; changed || !marked || files[grantFile] != "" {
			t.Errorf("--ensure has granted another first start: %q", files)
		}
	}

	s := newPlainSite(t)
	s.Role = RoleJoin
	s.succeeds()
	if note := s.files()[grantFile]; note != "" {
		t.Errorf("a member that joins has the note %s", note)
	}
}

func TestNewSettingsKeepTheSignsOfAnEarlierCA(t *testing.T) {
	s := newPlainSite(t)
	s.succeeds()
	s.put("etc/server.yaml.started", "")
	if err := firststart.Write(s.DataDir, firststart.Note{State: firststart.Refused, Sign: "a peer"}); err != nil {
		t.Fatal(err)
	}

	s.remove("etc/server.yaml")
	s.succeeds()
	if _, marked := s.files()["etc/server.yaml.started"]; !marked {
		t.Error("init has removed the mark of the earlier start")
	}
	if note, err := firststart.Read(s.DataDir); err != nil || note.State != firststart.Refused {
		t.Errorf("the note is %+v, %v, want the member's refusal", note, err)
	}
}

func TestDataThatHasOutlastedItsSettings(t *testing.T) {
	s := newPlainSite(t)
	s.succeeds()
	kek, err := seal.OpenKEK(t.Context(), s.config().Seal.Key, seal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	ring, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	td := spiffeid.RequireTrustDomainFromString("example.org")
	if err := seal.SaveKeyring(t.Context(), s.DataDir+"/keyring", kek, td, ring); err != nil {
		t.Fatal(err)
	}
	s.put("data/member.json", "{}")

	s.remove("etc/server.yaml")
	s.fails("put its server.yaml back", "only a trial")
	s.remove("etc/kek")
	s.fails("put its server.yaml back", "its seal key "+s.Dir+"/kek", "Never do so on all members")
}

func TestPlainInitKeepsTheSealKeyOutsideTheData(t *testing.T) {
	for _, role := range []string{RoleFirst, RoleJoin} {
		s := newPlainSite(t)
		s.Role = role
		s.succeeds()
		key := s.key("etc/kek")
		if got, want := s.config().Seal.Key, "file:"+s.Dir+"/kek"; got != want {
			t.Errorf("%s: seal.key is %q, want %q", role, got, want)
		}

		s.remove("etc/server.yaml")
		s.succeeds()
		if s.key("etc/kek") != key {
			t.Errorf("%s: init has replaced the key", role)
		}

		s.put("data/member.json", "{}")
		s.put("data/keyring", "{}")
		s.remove("etc/kek")
		s.fails(s.Dir+"/kek does not exist", "Restore the key file")
	}
}
