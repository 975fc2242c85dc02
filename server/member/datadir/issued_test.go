package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"testing"
	"time"
)

// A damaged issued.json is ignored.
func TestIssuedFile(t *testing.T) {
	d := &Dir{path: t.TempDir()}
	if err := os.Chmod(d.path, 0o700); err != nil {
		t.Fatal(err)
	}
	if _, err := d.loadIssued(); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("of nothing: %v", err)
	}
	at := time.Date(2030, 1, 1, 12, 0, 0, 5, time.UTC)
	for _, until := range []map[string]time.Time{{}, {"": at}, {"aa": at, "bb": at.Add(time.Hour)}} {
		if err := d.SaveIssued(until); err != nil {
			t.Fatal(err)
		}
		got, err := d.loadIssued()
		if err != nil || got == nil || fmt.Sprint(got) != fmt.Sprint(until) {
			t.Errorf("%v, %v; want %v", got, err, until)
		}
	}
	good, err := os.ReadFile(d.File("issued.json"))
	if err != nil {
		t.Fatal(err)
	}
	damaged := func(what string, data []byte) {
		t.Helper()
		if err := os.WriteFile(d.File("issued.json"), data, 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := d.loadIssued(); err == nil || got != nil {
			t.Errorf("%s was taken: %v", what, got)
		}
	}
	for i := range good {
		if bad := bytes.Clone(good); bad[i] >= '0' && bad[i] <= '9' {
			bad[i] = '0' + (bad[i]-'0'+1)%10
			damaged(fmt.Sprint("byte ", i), bad)
		}
		damaged(fmt.Sprint("cut off at ", i), good[:i])
	}
	damaged("another version", bytes.Replace(good, []byte(`"version":1`), []byte(`"version":2`), 1))
	if err := os.WriteFile(d.File("issued.json"), good, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(d.File("issued.json"), 0o666); err != nil {
		t.Fatal(err)
	}
	if _, err := d.loadIssued(); err == nil {
		t.Error("a file that others can write was taken")
	}
}
