package revocation

import (
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestPeopleAreCoveredUnderAnyName(t *testing.T) {
	id := func(rest string) spiffeid.ID { return spiffeid.RequireFromString("spiffe://x" + personPath + rest) }
	now := time.Now()
	r := Earlier(id("ann"), now, time.Minute, time.Hour)
	r.Revision, r.People = 5, []string{PersonOf(id("corp/u17/0a"))}
	raw, err := (*Set)(nil).With(r).Encode()
	if err != nil {
		t.Fatal(err)
	}
	set, err := Decode(raw)
	if err != nil {
		t.Fatal(err)
	}
	r.Revision, r.Deleted = 6, true
	deleted, expired := set.With(r), set.Unexpired(r.ExpiresAt)
	for session, want := range map[string]bool{
		"corp/u18/0a": true, "other/Ann/0b": true, "corp/u17/0b": false, "other/u17/0a": false,
	} {
		v := &SVID{ID: id(session)}
		covers, blocks := set.Covers(v, now) != nil, set.Blocks(v.ID, now) != nil
		if covers != want || blocks != want {
			t.Errorf("%s: covered %t, blocked %t; want both: %t", session, covers, blocks, want)
		}
		if deleted.Covers(v, now) != nil || deleted.Blocks(v.ID, now) != nil || expired.Covers(v, now) != nil {
			t.Errorf("%s is still covered by a record that has ended", session)
		}
	}
}
