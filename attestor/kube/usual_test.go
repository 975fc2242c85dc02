package kube

import (
	"bytes"
	"encoding/base64"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/fixedkey"
)

// The parts of a token as an API server writes them.
const (
	usualHeader = `{"alg":"RS256","kid":"bL0-x_9"}`
	usualClaims = `{"aud":["countersign","b"],"exp":1790003600,"iat":1790000000,"iss":"https://k8s.test",` +
		`"jti":"7d1","kubernetes.io":{"namespace":"shop","node":{"name":"n.1","uid":"1-a"},` +
		`"pod":{"name":"web-0","uid":"2-b"},"serviceaccount":{"name":"web","uid":"3-c"},"warnafter":1790003607},` +
		`"nbf":1790000000,"sub":"system:serviceaccount:shop:web"}`
)

// readBothWays reports whether readUsual takes the token. If it does, the library must find the same in it.
func readBothWays(t *testing.T, header, claims, signature string) bool {
	encode := func(s string) string { return base64.RawURLEncoding.EncodeToString([]byte(s)) }
	general := &token{raw: []byte(encode(header) + "." + encode(claims) + "." + encode(signature))}
	got := readUsual(general.raw)
	if got == nil || got.kid == "" {
		return false
	}
	got.usual = false
	if err := general.readAny(); err != nil || !reflect.DeepEqual(got, general.contents) {
		t.Fatalf("%s %s: got %+v, the library %+v, %v", header, claims, got, general.contents, err)
	}
	return true
}

func TestOnlyTheUsualSpellingIsReadWithoutTheLibrary(t *testing.T) {
	if !readBothWays(t, usualHeader, usualClaims, "s") {
		t.Error("an API server's token is not usual")
	}
	for _, edit := range [][2]string{
		{`RS256`, `none`}, {`RS256`, `HS256`}, {`9"}`, `9","crit":["b64"],"b64":false}`}, {`9"}`, `9","kid":"b"}`},
		{`"shop"`, `"sh\u006fp"`}, {`"shop"`, `"shöp"`}, {`:web"}`, `:web","sub":"other"}`}, {`:web"}`, `:web"}{}`},
		{`"exp":1`, `"exp":01`}, {`"exp":1`, `"exp":-1`}, {`3600,`, `3600e9,`}, {`3600,`, `3600000000000000,`},
		{`"exp":1790003600`, `"exp":`}, {`"b"]`, `]`}, {`"iss"`, `"ISS"`}, {`:web"}`, `:web`},
	} {
		if readBothWays(t, strings.Replace(usualHeader, edit[0], edit[1], 1),
			strings.Replace(usualClaims, edit[0], edit[1], 1), "s") {
			t.Errorf("%s counts as usual", edit[1])
		}
	}
}

func FuzzUsualToken(f *testing.F) {
	f.Add(usualHeader, usualClaims, "s")
	f.Add(`{"alg":"ES256","kid":"k","typ":"JWT"}`, strings.Replace(usualClaims, `"jti":"7d1",`, ``, 1), "")
	f.Fuzz(func(t *testing.T, header, claims, signature string) { readBothWays(t, header, claims, signature) })
}

func TestUsualSignatures(t *testing.T) {
	now := newClock().now
	all := []*issuer{newIssuer(t, "k", now), newIssuer(t, "k", now), newRSAIssuer(t, "k", now)}
	var v fixedkey.Verifier
	for _, signer := range all {
		tok, err := parseToken(signer.token(t))
		if err != nil || !tok.usual {
			t.Fatalf("%s: it is not usual: %v", signer.alg, err)
		}
		for _, other := range all {
			if got := tok.usualSignedBy(&v, other.key.Public()); got != (other == signer) {
				t.Errorf("signed with %s, checked with %s: %v", signer.alg, other.alg, got)
			}
		}
		raw := tok.raw
		for _, at := range []int{3, len(raw) / 2, len(raw) - 9} {
			tok.raw = bytes.Clone(raw)
			if tok.raw[at] = 'A'; raw[at] == 'A' {
				tok.raw[at] = 'B'
			}
			if tok.usualSignedBy(&v, signer.key.Public()) {
				t.Errorf("%s: byte %d is not signed", signer.alg, at)
			}
		}
		if tok.raw = raw[:bytes.LastIndexByte(raw, '.')+5]; tok.usualSignedBy(&v, signer.key.Public()) {
			t.Errorf("%s: a short signature counts", signer.alg)
		}
	}
}

func TestUsualTokensHaveOnlyBase64(t *testing.T) {
	raw := newIssuer(t, "k", newClock().now).token(t)
	for b := range 256 {
		for _, at := range []int{4, len(raw) / 2, len(raw) - 4, len(raw)} {
			for _, n := range []int{1, 2, 4} {
				other := slices.Concat(raw[:at], bytes.Repeat([]byte{byte(b)}, n), raw[at:])
				if !identity.IsCompact(other) && readUsual(other) != nil {
					t.Errorf("byte %#x at %d counts as usual", b, at)
				}
			}
		}
	}
}

func FuzzNameForms(f *testing.F) {
	for _, s := range []string{"", "a", "-a", "a-", "a.b", "a-b", "A_b.", "_a", "a\n", "a:b", "ä"} {
		f.Add(s)
	}
	for _, n := range []int{63, 64, 128, 129, 253, 254} {
		f.Add(strings.Repeat("a", n))
	}
	label := regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`)
	name := regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$`)
	uid := regexp.MustCompile(`^[A-Za-z0-9][-A-Za-z0-9._]{0,127}$`)
	f.Fuzz(func(t *testing.T, s string) {
		if isDNSLabel(s) != label.MatchString(s) || isDNSName(s) != name.MatchString(s) ||
			isUID(s) != uid.MatchString(s) {
			t.Errorf("%q", s)
		}
	})
}
