package firststart

import (
	"os"
	"path/filepath"
	"strings"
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

func TestExpiredSample(t *testing.T) {
	got, err := Read("testdata/expired")
	if err != nil || got.ShowsEarlierCA() || !strings.Contains(got.Objection(got.At), "has expired") {
		t.Errorf("Read = %+v, %v, want an expired grant that shows no earlier CA", got, err)
	}
}

func TestEveryGrantExpires(t *testing.T) {
	now := time.Now()
	for age, want := range map[time.Duration]string{
		0: "", Lifetime - time.Second: "", -time.Minute: "",
		Lifetime: "has expired", -30 * time.Minute: "in the future",
	} {
		for _, state := range []State{Granted, Forced} {
			got := Note{State: state, At: now.Add(-age)}.Objection(now)
			if (got == "") != (want == "") || !strings.Contains(got, want) {
				t.Errorf("%s at the age of %v: the objection is %q, want %q", state, age, got, want)
			}
		}
	}
	for _, n := range []Note{{}, {State: Granted}, {State: Refused, At: now}} {
		if n.Objection(now) == "" {
			t.Errorf("%+v counts as a grant", n)
		}
	}
}

func TestCancel(t *testing.T) {
	for before, want := range map[Note]string{
		{}:               "",
		{State: Granted}: "a peer",
		{State: Forced}:  "a peer",
		{State: Refused, Sign: "expired", Expired: true}: "a peer",
		{State: Refused, Sign: "a backup"}:               "a backup",
	} {
		dir := t.TempDir()
		if before.State != "" {
			if err := Write(dir, before); err != nil {
				t.Fatal(err)
			}
		}
		if err := Cancel(dir, "a peer", time.Now()); err != nil {
			t.Fatal(err)
		}
		if got, err := Read(dir); err != nil || got.Sign != want || got.ShowsEarlierCA() != (want != "") {
			t.Errorf("%+v has become %+v, %v, want the sign %q", before, got, err, want)
		}
	}
}
