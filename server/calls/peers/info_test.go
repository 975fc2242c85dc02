package peers

import (
	"encoding/json"
	"errors"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestMemberInfo(t *testing.T) {
	want := MemberInfo{
		Version: "v1.2.3", Level: 2, StartedAt: time.Unix(1e9, 0).UTC(), DiskFree: 1, DiskTotal: 2,
		NotIssuingBecause: "x", KEK: "file:/k", SealTerms: []uint32{1, 2},
	}
	raw, err := want.Marshal()
	if err != nil {
		t.Fatal(err)
	}
	if got, err := ParseMemberInfo(raw); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
	// An info may be empty, or have the fields of a newer version.
	if got, err := ParseMemberInfo(nil); err != nil || got.Level != 1 || got.Version != "" {
		t.Errorf("of an older version: %+v, %v", got, err)
	}
	if got, err := ParseMemberInfo([]byte(`{"version":"v9","level":9,"mood":["good"]}`)); err != nil || got.Level != 9 {
		t.Errorf("of a newer version: %+v, %v", got, err)
	}
	if got, err := ParseMemberInfo([]byte("{\"version\":\"v\\u001b[2J\\n\"}")); err != nil || got.Version != "v?[2J?" ||
		got.Level != 1 {
		t.Errorf("what a terminal would act on: %+v, %v", got, err)
	}
	for _, bad := range []string{
		"x", "[]", `{"level":-1}`, `{"level":"2"}`, `{"version":"` + strings.Repeat("v", maxInfo) + `"}`,
	} {
		if got, err := ParseMemberInfo([]byte(bad)); !errors.Is(err, identity.ErrInvalid) ||
			got.Level != 1 || got.Issuing {
			t.Errorf("%.40s: %+v, %v", bad, got, err)
		}
	}
	long := MemberInfo{
		Version: strings.Repeat("\x01", 1e4), NotIssuingBecause: strings.Repeat("é", 1e4),
		KEK: strings.Repeat("<", 1e4), SealTerms: slices.Repeat([]uint32{1 << 31}, 1e4),
	}
	if raw, err := long.Marshal(); err != nil || len(raw) > maxInfo {
		t.Errorf("%d bytes, %v", len(raw), err)
	}
}

// FuzzMemberInfo: a parsed info is bounded and printable, and survives a round trip.
func FuzzMemberInfo(f *testing.F) {
	if seeds, _ := filepath.Glob(filepath.Join("testdata", "fuzz", "FuzzMemberInfo", "*")); len(seeds) == 0 {
		f.Error("no seeds: is testdata there?")
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		i, err := ParseMemberInfo(raw)
		if i.Level == 0 {
			t.Error("level 0")
		}
		if err != nil {
			return
		}
		for _, s := range []string{i.Version, i.NotIssuingBecause, i.KEK} {
			if len(s) > maxInfoText || strings.ContainsAny(s, "\x00\x1b\n\r") {
				t.Errorf("text %q", s)
			}
		}
		again, err := i.Marshal()
		if err != nil {
			return // a year that JSON cannot write
		}
		if len(again) > maxInfo {
			t.Errorf("%d bytes", len(again))
		}
		back, err := ParseMemberInfo(again)
		if err != nil || !back.StartedAt.Equal(i.StartedAt) {
			t.Errorf("%+v, then %+v, %v", i, back, err)
		}
		back.StartedAt = i.StartedAt
		a, _ := json.Marshal(i)
		b, _ := json.Marshal(back)
		if string(a) != string(b) {
			t.Errorf("%s, then %s", a, b)
		}
	})
}

func TestMemberInfoIsBounded(t *testing.T) {
	i := MemberInfo{
		Admins: strings.Repeat("x", 4000), BackupEvery: 1 << 60, Now: time.Now(), BackupAt: time.Now(),
		Version: strings.Repeat("<", 4000), KEK: strings.Repeat("<", 4000), NotIssuingBecause: "x",
	}
	raw, err := i.Marshal()
	if err != nil || len(raw) > maxInfo {
		t.Fatalf("%d bytes, %v", len(raw), err)
	}
	got, err := ParseMemberInfo(raw)
	if err != nil || got.Admins != "" || got.BackupEvery > 1<<40 {
		t.Errorf("%+v, %v", got, err)
	}
	if got, err := ParseMemberInfo([]byte(`{"backup_every":-5,"admins":"` + strings.Repeat("y", 33) +
		`"}`)); err != nil || got.BackupEvery != 0 || got.Admins != "" {
		t.Errorf("%+v, %v", got, err)
	}
}
