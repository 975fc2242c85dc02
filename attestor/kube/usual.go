package kube

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/base64"
	"math/big"
	"strings"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"countersign.io/countersign/internal/fixedkey"
)

// An API server writes every token in the same way: the same members in the same order, without white space or escapes.
// This file reads exactly that spelling, because the general parsers cost half as much again as the signature's check.
// It refuses nothing: any other spelling goes to the library. FuzzUsualToken holds the two to the same results.

// readUsual returns what a token says, or nil if it is not spelled as usual.
func readUsual(in []byte) *contents {
	if bytes.IndexByte(in, '\n') >= 0 || bytes.IndexByte(in, '\r') >= 0 { // the decoder refuses all else but base64url
		return nil
	}
	header, rest, _ := bytes.Cut(in, []byte{'.'})
	payload, signature, _ := bytes.Cut(rest, []byte{'.'})
	var room [1024]byte // enough for a usual part
	decode := func(part []byte) (out []byte, ok bool) {
		out, err := base64.RawURLEncoding.Strict().AppendDecode(room[:0], part)
		return out, err == nil && len(out) > 0
	}
	if _, ok := decode(signature); !ok {
		return nil
	}
	u := &usualContents{contents: contents{usual: true}}
	if text, ok := decode(header); !ok || !u.readHeader(string(text)) {
		return nil
	}
	if text, ok := decode(payload); !ok || !u.readClaims(string(text)) {
		return nil
	}
	return &u.contents
}

// usualContents has room for what the claims point to. Thousands are kept, and one object is less work to collect.
type usualContents struct {
	contents
	audience      [1]string
	exp, iat, nbf jwt.NumericDate
	node, pod     ref
}

func (c *contents) readHeader(text string) bool {
	s := spelling{rest: text}
	c.alg = jose.SignatureAlgorithm(s.text(`{"alg":`))
	c.kid = s.text(`,"kid":`)
	s.skip(`,"typ":"JWT"`)
	return s.endsWith(`}`) && (c.alg == jose.RS256 || c.alg == jose.ES256)
}

func (u *usualContents) readClaims(text string) bool {
	s, c, k := spelling{rest: text}, &u.claims, &u.claims.Kubernetes
	c.Expiry, c.IssuedAt, c.NotBefore, k.Node, k.Pod = &u.exp, &u.iat, &u.nbf, &u.node, &u.pod
	c.Audience = append(u.audience[:0], s.text(`{"aud":[`))
	for s.skip(`,`) {
		c.Audience = append(c.Audience, s.text(``))
	}
	u.exp = s.date(`],"exp":`)
	u.iat = s.date(`,"iat":`)
	c.Issuer = s.text(`,"iss":`)
	if s.skip(`,"jti":`) {
		c.ID = s.text(``)
	}
	k.Namespace = s.text(`,"kubernetes.io":{"namespace":`)
	u.node = s.ref(`,"node":`)
	u.pod = s.ref(`,"pod":`)
	k.ServiceAccount = s.ref(`,"serviceaccount":`)
	if s.skip(`,"warnafter":`) {
		s.date(``)
	}
	u.nbf = s.date(`},"nbf":`)
	c.Subject = s.text(`,"sub":`)
	return s.endsWith(`}`)
}

// spelling reads JSON whose spelling is known. After the first surprise, its results mean nothing.
type spelling struct {
	rest      string
	surprised bool
}

// skip reads the text if it comes next.
func (s *spelling) skip(text string) (found bool) {
	s.rest, found = strings.CutPrefix(s.rest, text)
	return found
}

func (s *spelling) expect(text string) {
	if !s.skip(text) {
		s.rest, s.surprised = "", true
	}
}

// endsWith reports whether all was as expected, and only the text is left.
func (s *spelling) endsWith(text string) bool { return !s.surprised && s.rest == text }

// text reads before, and then a string of printable ASCII without escapes.
func (s *spelling) text(before string) (value string) {
	s.expect(before)
	s.expect(`"`)
	n := 0
	for n < len(s.rest) && s.rest[n] >= ' ' && s.rest[n] <= '~' && s.rest[n] != '"' && s.rest[n] != '\\' {
		n++
	}
	value, s.rest = s.rest[:n], s.rest[n:]
	s.expect(`"`)
	return value
}

// date reads before, and then a positive whole number of at most 12 digits.
func (s *spelling) date(before string) (date jwt.NumericDate) {
	s.expect(before)
	n := 0
	for ; n < min(len(s.rest), 12) && s.rest[n] >= '0' && s.rest[n] <= '9'; n++ {
		date = 10*date + jwt.NumericDate(s.rest[n]-'0')
	}
	s.surprised = s.surprised || n == 0 || s.rest[0] == '0'
	s.rest = s.rest[n:]
	return date
}

func (s *spelling) ref(before string) ref {
	s.expect(before)
	r := ref{Name: s.text(`{"name":`)}
	r.UID = s.text(`,"uid":`)
	s.expect(`}`)
	return r
}

// usualSignedBy verifies the signature of a token that readUsual has read (RFC 7518 sections 3.3 and 3.4).
func (t *token) usualSignedBy(v *fixedkey.Verifier, key crypto.PublicKey) bool {
	dot := bytes.LastIndexByte(t.raw, '.')
	signature, err := base64.RawURLEncoding.AppendDecode(make([]byte, 0, 64), t.raw[dot+1:])
	if err != nil {
		return false
	}
	sum := sha256.Sum256(t.raw[:dot])
	switch key := key.(type) {
	case *rsa.PublicKey:
		return t.alg == jose.RS256 && rsa.VerifyPKCS1v15(key, crypto.SHA256, sum[:], signature) == nil
	case *ecdsa.PublicKey:
		return t.alg == jose.ES256 && key.Curve == elliptic.P256() && len(signature) == 64 &&
			v.Verify(key, sum, new(big.Int).SetBytes(signature[:32]), new(big.Int).SetBytes(signature[32:]))
	}
	return false
}
