package firststart

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestFirstStartSample(t *testing.T) {
	want := Note{Version: 1, State: Refused, At: time.Date(2027, 1, 5, 9, 0, 0, 0, time.UTC), Sign: "a backup exists"}
	if got, err := Read("testdata"); err != nil || got != want {
		t.Fatalf("Read = %+v, %v, want %+v", got, err, want)
	}

	dir := t.TempDir()
	if err := Write(dir, want); err != nil {
		t.Fatal(err)
	}
	if got, err := Read(dir); err != nil || got != want {
		t.Errorf("after Write, Read = %+v, %v, want %+v", got, err, want)
	}
	for range 2 {
		if err := Spend(dir); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := Read(dir); err != nil || got != (Note{}) {
		t.Errorf("after Spend, Read = %+v, %v, want no note", got, err)
	}
}

func TestDamagedNoteGrantsNothing(t *testing.T) {
	for _, text := range []string{
		"", "{}", "null", `{"version":1,"state":"gran`, `{"version":1,"state":"other"}`,
		`{"version":2,"state":"granted"}`, `{"version":1,"state":"granted"} x`,
	} {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, FileName), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := Read(dir); err == nil || got != (Note{}) {
			t.Errorf("Read of %q = %+v, %v, want an error", text, got, err)
		}
	}
}

func TestForcedExpires(t *testing.T) {
	now := time.Now()
	for age, want := range map[time.Duration]bool{0: true, time.Minute: true, ForcedFor: false, -ForcedFor: false} {
		if got := (Note{State: Forced, At: now.Add(-age)}).IsForced(now); got != want {
			t.Errorf("at the age of %v, IsForced = %v, want %v", age, got, want)
		}
	}
	if (Note{State: Granted, At: now}).IsForced(now) {
		t.Error("the grant of init counts as forced")
	}
}
