package secret

import (
	"bytes"
	"errors"
	"fmt"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/seal"
)

var badNames = map[string]string{
	"": "empty", "/a": "empty segment", "a/": "empty segment", "a//b": "empty segment",
	"a/../b": "traversal", "..": "traversal", "./a": "traversal", "a/%2e%2e/b": "'%'", `a\b`: `'\\'`,
	"a\x00": "control character U+0000", "a\nb": "control character", "a\x1b[2J": "control character",
	"sh\u043ep/a": "U+043E", "a\u2215b": "Type the name", "a\u200b": "U+200B", "a\xff": "not an ASCII",
	"a b": "' '", "a/*": "'*'", strings.Repeat("a", 257): "257 bytes",
}

func TestNames(t *testing.T) {
	for _, name := range []string{"a", "shop/db-password", ".env", "a/...", "A_1/b.c", strings.Repeat("a", 256)} {
		if err := errors.Join(CheckName(name), CheckPrefix(name), CheckPrefix(name+"/")); err != nil {
			t.Error(err)
		}
	}
	for name, want := range badNames {
		err := CheckName(name)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %s", name, err, want)
		} else if strings.ContainsFunc(err.Error(), func(r rune) bool { return r < ' ' || r > '~' }) {
			t.Errorf("the error %q repeats the character", err)
		}
	}
	for _, prefix := range []string{"", "//", "/a/", "a//", "../", "a/*"} {
		if CheckPrefix(prefix) == nil {
			t.Errorf("prefix %q is accepted", prefix)
		}
	}
}

// An accepted name is safe as a relative path, and the index finds exactly the prefixes that cover it.
func FuzzName(f *testing.F) {
	for name := range badNames {
		f.Add(name)
	}
	f.Add("a/b/c.d")
	f.Fuzz(func(t *testing.T, name string) {
		if CheckName(name) != nil {
			return
		}
		if path.Clean("/"+name) != "/"+name || len(prefixesOf(nil, name)) != strings.Count(name, "/")+2 {
			t.Fatalf("%q is accepted, with the prefixes %q", name, prefixesOf(nil, name))
		}
		for _, p := range prefixesOf(nil, name) {
			if CheckPrefix(p) != nil || !Covers(p, name) {
				t.Fatalf("%q is no prefix of %q", p, name)
			}
		}
	})
}

const org = "spiffe://example.org"

func TestDecide(t *testing.T) {
	read, all := []Capability{Read}, Capabilities()
	x := NewPolicies(
		Policy{Prefix: "shop/", ID: org + "/shop/*", Can: []Capability{Read, List}},
		Policy{Prefix: "shop/card", ID: org + "/pay", Can: read, Guarded: true},
		Policy{Prefix: "shop/card", ID: org + "/shop/web", Can: read, Deny: true},
		Policy{Prefix: "/", ID: org + "/backup", Can: read},
		Policy{Prefix: "/", ID: org + "/banned", Can: all, Deny: true},
		Policy{Prefix: "database/", ID: org + "/banned", Can: read},
		Policy{Prefix: "database/orders", ID: org + "/pay", Can: read},
	)
	for _, c := range []struct {
		ids, name        string
		can              Capability
		allowed, guarded bool
		by               string
	}{
		{"/shop/web", "shop/a/b", Read, true, false, "shop/"},
		{"/shop/web", "shop/", List, true, false, "shop/"},
		{"/shop/web", "/", List, false, false, ""},
		{"/shop/web", "shop/a", Write, false, false, ""},
		{"/shop/web", "shop", Read, false, false, ""},
		{"/shop/web", "shopping/a", Read, false, false, ""},
		{"/shop/web", "shop/../bank", Read, false, false, ""},
		{"/shopping/web", "shop/a", Read, false, false, ""},
		{"", "shop/a", Read, false, false, ""},
		{"/pay", "shop/card", Read, true, true, "shop/card"},
		{"/pay", "shop/card/pin", Read, false, false, ""},
		{"/pay /shop/web", "shop/card", Read, false, true, "shop/card"},
		{"/shop/web /pay", "shop/card", Read, false, true, "shop/card"},
		{"/pay /banned", "shop/card", Read, false, true, "/"},
		{"/backup", "shop/a", Read, true, false, "/"},
		{"/backup", "shop/card", Read, false, true, ""}, // under a guard only guarded policies allow
		{"/backup", "database/orders", Read, false, false, ""},
		{"/pay", "database/orders", Read, true, false, "database/orders"},
		{"/banned", "database/orders", Read, false, false, "/"},
	} {
		var ids []string
		for _, p := range strings.Fields(c.ids) {
			ids = append(ids, org+p)
		}
		d, by := x.Decide(ids, c.name, c.can), ""
		if d.Policy != nil {
			by = d.Policy.Prefix
		}
		if d.Allowed != c.allowed || d.Guarded != c.guarded || by != c.by || by != "" && !d.Policy.ID.Matches(d.ID) {
			t.Errorf("%+v: decided %+v by %q", c, d, by)
		}
	}
	x.Put(&Policy{Prefix: "shop/card", ID: org + "/pay", Can: read})
	if x.Decide(nil, "shop/card", Read).Guarded || len(x.Guarded()) != 0 || x.Len() != 7 {
		t.Error("the replaced policy still counts")
	}
	for _, p := range x.All() {
		x.Remove(p.Prefix, p.ID)
	}
	if x.Len() != 0 || len(x.byPrefix) != 0 {
		t.Error("the emptied index keeps something")
	}
}

func TestNormalize(t *testing.T) {
	p, err := Normalize(Policy{Prefix: "a/", ID: org, Can: []Capability{List, Read, Read}})
	if err != nil || p.ID != org+"/*" || fmt.Sprint(p.Can) != "[read list]" || p.Check() != nil {
		t.Errorf("%+v, %v", p, err)
	}
	if p, err := Normalize(Policy{Prefix: "/", ID: org, Deny: true}); err != nil || len(p.Can) != 8 {
		t.Errorf("%+v, %v", p, err)
	}
	for _, p := range []Policy{
		{Prefix: "a/", ID: org}, {Prefix: "a/", ID: org, Can: []Capability{"sudo"}},
		{Prefix: "a/", ID: "web", Deny: true}, {ID: org, Deny: true},
		{Prefix: "/", ID: org, Can: []Capability{Decrypt}},
	} {
		if _, err := Normalize(p); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%+v: %v", p, err)
		}
	}
}

func TestEnvelope(t *testing.T) {
	ring, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	e := Envelope{spiffeid.RequireTrustDomainFromString("example.org"), ring.Seal, ring.Open}
	now, value := time.Unix(1e9, 0), []byte("s3cret")
	p, err := e.Seal(nil, "a", value, now, now.Add(time.Hour), strings.Repeat("\u20ac", 200))
	if err = errors.Join(err, p.Check()); err != nil || bytes.Contains(p.Ciphertext, value) {
		t.Fatal(err)
	}
	if got, err := e.Open(&p.Sealed); err != nil || !bytes.Equal(got, value) {
		t.Fatalf("%q, %v", got, err)
	}
	for what, alter := range map[string]func(*Envelope, *Sealed){
		"name":         func(_ *Envelope, s *Sealed) { s.Name = "b" },
		"version":      func(_ *Envelope, s *Sealed) { s.Number++ },
		"ID":           func(_ *Envelope, s *Sealed) { s.ID += "x" },
		"expiry":       func(_ *Envelope, s *Sealed) { s.ExpiresAt = time.Time{} },
		"length":       func(_ *Envelope, s *Sealed) { s.Ciphertext = s.Ciphertext[:5] },
		"trust domain": func(e *Envelope, _ *Sealed) { e.TrustDomain = spiffeid.RequireTrustDomainFromString("b.org") },
	} {
		e, s := e, p.Sealed
		alter(&e, &s)
		if _, err := e.Open(&s); err == nil {
			t.Errorf("it opens with another %s", what)
		}
	}
	for size, want := range map[int]error{0: identity.ErrInvalid, 64 << 10: nil, 64<<10 + 1: identity.ErrInvalid} {
		if _, err := e.Seal(nil, "a", make([]byte, size), now, time.Time{}, ""); !errors.Is(err, want) {
			t.Errorf("%d bytes: %v", size, err)
		}
	}
	for _, expiry := range []time.Time{now, now.AddDate(9000, 0, 0)} {
		if _, err := e.Seal(nil, "a", value, now, expiry, ""); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("expiry %v: %v", expiry, err)
		}
	}
}

func BenchmarkDecide(b *testing.B) {
	for _, n := range []int{10, MaxPolicies} {
		x := new(Policies)
		for i := range n {
			id := identity.Pattern(fmt.Sprint(org, "/ns/", i, "/*"))
			x.Put(&Policy{Prefix: "shop/", ID: id, Can: []Capability{Read}})
		}
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			for b.Loop() {
				x.Decide([]string{org + "/ns/7/sa/web"}, "shop/db/password", Read)
			}
		})
	}
}

func TestDatabaseNamesAreBounded(t *testing.T) {
	if name := strings.Repeat("a", 63); (&Database{Name: name}).Check() != nil ||
		(&Database{Name: name + "a"}).Check() == nil {
		t.Error("the longest name does not have 63 characters")
	}
}
