package revocation

import (
	"bytes"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

var (
	now    = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	web    = spiffeid.RequireFromString("spiffe://example.org/web")
	db     = spiffeid.RequireFromString("spiffe://example.org/db")
	member = spiffeid.RequireFromString("spiffe://example.org/countersign/member/m1")
	agent  = &identity.Agent{ID: "spiffe://example.org/countersign/agent/join/a"}
)

func ofID(id string, revision Mark) Record {
	return Record{ID: id, Before: now.Add(time.Hour), ExpiresAt: now.Add(25 * time.Hour), Revision: revision}
}

func through(a *identity.Agent) identity.Basis {
	return origin.Workload{Entry: &identity.Entry{ID: "e"}, Agent: a}.Basis()
}

func TestCovers(t *testing.T) {
	serial, node := SerialOf(big.NewInt(7)), ofID(agent.ID, 20)
	node.Holders = []uint32{origin.AgentTag(agent)}
	set := (*Set)(nil).With(ofID(web.String(), 10), node, Record{Serial: serial, ExpiresAt: now, Revision: 5})
	partner := spiffeid.RequireFromString("spiffe://example.org.partner/db")
	for name, c := range map[string]struct {
		svid SVID
		want string
	}{
		"the serial number":            {SVID{ID: db, Serial: serial, Mark: 99}, "7"},
		"another serial number":        {SVID{ID: db, Serial: SerialOf(big.NewInt(8))}, ""},
		"a member with that number":    {SVID{ID: member, Serial: serial}, ""},
		"an earlier SVID":              {SVID{ID: web, Issued: now}, web.String()},
		"of a member that is behind":   {SVID{ID: web, Issued: now.Add(time.Minute), Mark: 9}, web.String()},
		"a replacement, backdated":     {SVID{ID: web, Issued: now.Add(-time.Minute), Mark: 10}, ""},
		"of another issuer, later":     {SVID{ID: web, Issued: now.Add(time.Hour)}, ""},
		"the agent's own":              {SVID{ID: spiffeid.RequireFromString(agent.ID)}, agent.ID},
		"through the agent":            {SVID{ID: db, Basis: through(agent)}, agent.ID},
		"replaced for the ID only":     {SVID{ID: web, Basis: through(agent), Mark: 10}, agent.ID},
		"through the agent, replaced":  {SVID{ID: db, Basis: through(agent), Mark: 20}, ""},
		"through another agent":        {SVID{ID: db, Basis: through(&identity.Agent{ID: "b"})}, ""},
		"a partner's, of the same tag": {SVID{ID: partner, Basis: through(agent)}, ""},
	} {
		got := ""
		if r := set.Covers(&c.svid, now); r != nil {
			got = r.Key()
		}
		if got != c.want || (*Set)(nil).Covers(&c.svid, now) != nil {
			t.Errorf("%s: covered by %q, want %q", name, got, c.want)
		}
	}
}

func TestTheNewestRecordWins(t *testing.T) {
	made, deleted := ofID(web.String(), 10), ofID(web.String(), 11)
	made.BlockUntil, deleted.BlockUntil, deleted.Deleted = now.Add(time.Minute), now.Add(time.Minute), true
	first := (*Set)(nil).With(made)
	for _, s := range []*Set{first.With(deleted), (*Set)(nil).With(deleted, made)} {
		if s.Covers(&SVID{ID: web}, now) != nil || s.Blocks(web, now) != nil || s.With(made) != s {
			t.Error("a deleted revocation is in force")
		}
	}
	if first.Covers(&SVID{ID: web}, now) == nil || first.Blocks(web, now) == nil {
		t.Error("the earlier set has changed")
	}
	if first.Blocks(web, made.BlockUntil) != nil || first.Blocks(db, now) != nil {
		t.Error("the block is too wide")
	}
	if first.Unexpired(now) != first || first.Unexpired(made.ExpiresAt).Len() != 0 {
		t.Error("want the record until it expires, and no longer")
	}
}

func TestReadingSVIDs(t *testing.T) {
	basis := through(agent)
	leaf := &x509.Certificate{
		SerialNumber: basis.Serial(big.NewInt(1)), NotBefore: now,
		Extensions: []pkix.Extension{{Id: MarkOID(), Value: []byte{2, 1, 42}}},
	}
	signed := now.Add(identity.Backdate)
	want := SVID{ID: web, Serial: SerialOf(leaf.SerialNumber), Basis: basis, Issued: now, Mark: 42, Signed: signed}
	if got := OfCertificate(web, leaf); got != want {
		t.Errorf("a certificate: %+v", got)
	}
	leaf.SerialNumber, leaf.Extensions[0].Value = new(big.Int).Lsh(big.NewInt(1), 160), []byte{2, 1, 0xff}
	if got := OfCertificate(web, leaf); got != (SVID{ID: web, Issued: now, Signed: signed}) {
		t.Errorf("a long serial number and a negative mark: %+v", got)
	}
	text, _ := basis.MarshalText()
	got := OfClaims(web, map[string]any{"iat": float64(now.Unix()), "basis": string(text), MarkClaim: "42"})
	if got.Basis != basis || got.Mark != 42 || !got.Issued.Equal(now) {
		t.Errorf("a token: %+v", got)
	}
	got = OfClaims(web, map[string]any{"iat": "x", "basis": "x", MarkClaim: "-1", StampClaim: "x"})
	if got != (SVID{ID: web}) {
		t.Errorf("malformed claims: %+v", got)
	}
	if _, err := identity.ParseJWTClaims([]string{MarkClaim + "=99"}); err == nil {
		t.Error("an entry can forge a mark")
	}
}

func TestParseSerial(t *testing.T) {
	for _, text := range []string{
		"a1b2c", "0A1B2C", "serial=0A1B2C\n", "0a:1b:2c", "0a-1b-2c", "00:0a:\n  1b:2c", "0xA1B2C",
	} {
		if s, err := ParseSerial(text); err != nil || s.String() != big.NewInt(0xa1b2c).Text(16) {
			t.Errorf("%q: %v, %v", text, s, err)
		}
	}
	for _, text := range []string{"", "00", "-1", "xyz", web.String(), strings.Repeat("f", 41)} {
		if _, err := ParseSerial(text); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestCheck(t *testing.T) {
	for want, spoil := range map[string]func(*Record){
		"Give a serial number": func(r *Record) { r.ID = "spiffe://example.org" },
		"is a member":          func(r *Record) { r.ID = member.String() },
		"cannot block":         func(r *Record) { r.Serial[0], r.BlockUntil = 1, now },
		"no cut-off time":      func(r *Record) { r.Before = time.Time{} },
		"must be one line":     func(r *Record) { r.Reason = "a\nb" },
	} {
		r := ofID(web.String(), 1)
		if spoil(&r); r.Check() == nil || !strings.Contains(r.Check().Error(), want) {
			t.Errorf("got %v, want %q", r.Check(), want)
		}
	}
}

// The sample never changes.
func TestFileOfVersion1(t *testing.T) {
	raw, err := os.ReadFile("testdata/" + FileName)
	if err != nil {
		t.Fatal(err)
	}
	set, err := Decode(raw)
	if err != nil || set.Covers(&SVID{ID: web}, now) == nil ||
		set.Covers(&SVID{ID: db, Serial: Serial{19: 7}}, now) == nil {
		t.Fatalf("%+v, %v", set, err)
	}
	if again, err := set.Encode(); err != nil || !bytes.Equal(again, bytes.TrimSpace(raw)) {
		t.Errorf("encoded again: %s, %v", again, err)
	}
	for _, bad := range []string{"", "{}", `{"version":2}`, `{"version":1,"revocations":[{}]}`} {
		if _, err := Decode([]byte(bad)); err == nil {
			t.Errorf("%q is accepted", bad)
		}
	}
}
