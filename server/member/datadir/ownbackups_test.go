package datadir

import (
	"context"
	"os"
	"reflect"
	"testing"

	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/store/seal"
)

func TestOwnBackupsFile(t *testing.T) {
	sample, err := os.ReadFile("testdata/own-backups.json")
	if err != nil {
		t.Fatal(err)
	}
	d := &Dir{path: t.TempDir()}
	if err := os.WriteFile(d.File(ownBackupsFile), sample, 0o600); err != nil {
		t.Fatal(err)
	}
	want := backups.Owned{Adopting: true, Names: []string{
		"countersign-ca-1-20270105T090000Z.backup", "countersign-ca-1-20270105T093000Z-keys.backup",
	}}
	if got, err := d.OwnBackups(); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("OwnBackups() = %+v, %v, want %+v", got, err, want)
	}

	// A list that cannot be read must not count as absent, or the member would adopt what it finds.
	for _, content := range []string{"", "null", "{}", string(sample[:40]), `{"version":2,"names":["a"]}`} {
		if err := os.WriteFile(d.File(ownBackupsFile), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := d.OwnBackups(); err == nil || got.Adopting || len(got.Names) > 0 {
			t.Errorf("%q: OwnBackups() = %+v, %v, want an empty list and an error", content, got, err)
		}
	}
}

func TestOnlyAnEarlierReleasesDirectoryAdopts(t *testing.T) {
	join := Options{Origin: func(context.Context, *Dir) (Origin, error) {
		keyring, err := seal.NewKeyring()
		return Origin{Keyring: keyring}, err
	}}
	for name, c := range map[string]struct {
		earlier bool
		options Options
	}{
		"upgraded": {true, bootstrap},
		"created":  {false, bootstrap},
		"joined":   {false, join},
	} {
		conf := serverConfig(t.TempDir())
		if c.earlier {
			conf = dataFiles(t)
		}
		d, err := Open(t.Context(), conf, c.options)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := d.OwnBackups(); err != nil || got.Adopting != c.earlier {
			t.Errorf("%s: OwnBackups() = %+v, %v, want adoption: %t", name, got, err, c.earlier)
		}
		d.Close()
	}
}
