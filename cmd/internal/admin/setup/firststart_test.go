package setup

import (
	"errors"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/store/seal"
)

const grantFile = "data/" + firststart.FileName

func newPlainSite(t *testing.T) *site {
	s := newSite(t)
	s.Production, s.BackupKeyFile, s.NoBackups = false, "", true
	return s
}

func TestOnlyNewSettingsGrantAFirstStart(t *testing.T) {
	for _, s := range []*site{newSite(t), newPlainSite(t)} {
		s.put("etc/server.yaml", defaultServer)
		s.succeeds()
		if note, err := firststart.Read(s.DataDir); err != nil || note.Objection(time.Now()) != "" {
			t.Fatalf("the note is %+v, %v, want a grant", note, err)
		}

		// A repeated init does not prolong a grant.
		old := firststart.Note{State: firststart.Granted, At: time.Now().Add(-firststart.Lifetime)}
		if err := firststart.Write(s.DataDir, old); err != nil {
			t.Fatal(err)
		}
		before := s.files()[grantFile]
		if changed := s.succeeds().Changed; changed || s.files()[grantFile] != before {
			t.Errorf("--ensure has renewed the grant: %q", s.files())
		}

		// The member has run, and its disk is not mounted.
		s.remove(grantFile)
		if changed := s.succeeds().Changed; changed || s.files()[grantFile] != "" {
			t.Errorf("--ensure has granted another first start: %q", s.files())
		}
	}

	s := newPlainSite(t)
	s.Role = RoleJoin
	s.succeeds()
	if note := s.files()[grantFile]; note != "" {
		t.Errorf("a member that joins has the note %s", note)
	}
}

func TestNewSettingsReplaceOnlyAnExpiredGrant(t *testing.T) {
	for expired, want := range map[bool]firststart.State{false: firststart.Refused, true: firststart.Granted} {
		s := newPlainSite(t)
		s.succeeds()
		refused := firststart.Note{State: firststart.Refused, Expired: expired}
		if err := firststart.Write(s.DataDir, refused); err != nil {
			t.Fatal(err)
		}

		s.remove("etc/server.yaml")
		s.succeeds()
		if note, err := firststart.Read(s.DataDir); err != nil || note.State != want {
			t.Errorf("expired %t: the note is %+v, %v, want the state %s", expired, note, err, want)
		}

		var advice strings.Builder
		s.adviseFirstStart(&advice)
		if promised := strings.Contains(advice.String(), "within an hour"); promised != expired {
			t.Errorf("with the state %s, init advises: %s", want, &advice)
		}
	}
}

// A crash after the grant must not leave it to the member of the trial.
func TestGrantNeverMeetsThePackagedSettings(t *testing.T) {
	s := newPlainSite(t)
	s.put("etc/server.yaml", defaultServer)
	if err := errors.Join(s.makeDataDir(), s.grantFirstStart()); err != nil {
		t.Fatal(err)
	}
	if files := s.files(); files[grantFile] == "" || files["etc/server.yaml"] != "" {
		t.Fatalf("got the files %q, want a grant and no settings", files)
	}
	s.succeeds()
}

func TestCommentedSettingsAreTheDefaults(t *testing.T) {
	s := newPlainSite(t)
	s.succeeds()
	text := s.files()["etc/server.yaml"]
	_, more, _ := strings.Cut(text, moreSettings)
	want := s.config()

	uncommented := regexp.MustCompile(`(?m)^#( *[a-z0-9_]+:)`).ReplaceAllString(more, "$1")
	s.put("etc/server.yaml", strings.Replace(text, more, uncommented, 1))
	if got := s.config(); !strings.Contains(uncommented, "\nadmin_socket:") || !reflect.DeepEqual(got, want) {
		t.Errorf("with the lines%s\nthe settings are %+v, want %+v", uncommented, got, want)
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
