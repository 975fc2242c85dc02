package ca

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

// jwtSigner is the trust domain's shared JWT key. It never changes.
type jwtSigner struct {
	kid                 string
	publicKey           []byte      // PKIX DER
	jwt, wit            jose.Signer // the same key, with the header of each kind of token
	notBefore, notAfter time.Time
}

func newJWTSigner(a *identity.Authority, open func(identity.Authority) (crypto.Signer, error)) (*jwtSigner, error) {
	pub, err := x509.ParsePKIXPublicKey(a.PublicKey)
	if err != nil {
		return nil, fmt.Errorf("%w: parsing the authority's public key: %v", identity.ErrInvalid, err)
	}
	if a.ID == "" {
		return nil, fmt.Errorf("%w: the stored JWT authority has no ID. This is probably a "+
			"bug in Countersign",
			identity.ErrInvalid)
	}
	if err := CheckPublicKey(pub); err != nil {
		return nil, err
	}
	keyType := identity.AlgorithmOf(pub)
	alg := jose.SignatureAlgorithm(keyType.JWT())
	if alg == "" {
		return nil, fmt.Errorf("%w: a key of type %q cannot sign JWT-SVIDs", identity.ErrInvalid, keyType)
	}
	_, hash := signatureOf(keyType)
	key, err := openSigner(a, pub, open)
	if err != nil {
		return nil, err
	}
	signer := func(kid string, typ jose.ContentType) (jose.Signer, error) {
		opaque := joseKey{key, alg, hash, &jose.JSONWebKey{Key: pub, KeyID: kid}}
		return jose.NewSigner(jose.SigningKey{Algorithm: alg, Key: opaque}, new(jose.SignerOptions).WithType(typ))
	}
	s := &jwtSigner{kid: a.ID, publicKey: a.PublicKey, notBefore: a.NotBefore, notAfter: a.NotAfter}
	if s.jwt, err = signer(a.ID, "JWT"); err != nil {
		return nil, err
	}
	if s.wit, err = signer(identity.WITKeyID(a.ID), identity.WITType); err != nil {
		return nil, err
	}
	return s, nil
}

// signClaims returns a token in the compact serialization (RFC 7515 section 7.1).
func signClaims(signer jose.Signer, claims any) (string, error) {
	payload, err := json.Marshal(claims)
	if err != nil {
		return "", fmt.Errorf("encoding the claims: %w", err)
	}
	jws, err := signer.Sign(payload)
	if err != nil {
		return "", err
	}
	return jws.CompactSerialize()
}

// joseKey is a jose.OpaqueSigner. The key may be in an HSM or a KMS. go-jose's own adapter, package
// cryptosigner, panics if such a key returns a signature that is too long.
type joseKey struct {
	key    crypto.Signer
	alg    jose.SignatureAlgorithm
	hash   crypto.Hash
	public *jose.JSONWebKey
}

func (k joseKey) Public() *jose.JSONWebKey        { return k.public }
func (k joseKey) Algs() []jose.SignatureAlgorithm { return []jose.SignatureAlgorithm{k.alg} }

func (k joseKey) SignPayload(payload []byte, _ jose.SignatureAlgorithm) ([]byte, error) {
	signature, err := crypto.SignMessage(k.key, rand.Reader, payload, k.hash)
	if ec, ok := k.public.Key.(*ecdsa.PublicKey); ok && err == nil {
		return rawSignature(signature, ec.Params().BitSize/8)
	}
	return signature, err
}

// rawSignature is the form of an ECDSA signature in a token (RFC 7518 section 3.4): both numbers in size bytes each.
func rawSignature(der []byte, size int) ([]byte, error) {
	var r, s []byte // without leading zeros; reading refuses a negative number
	in := cryptobyte.String(der)
	var seq cryptobyte.String
	if !in.ReadASN1(&seq, asn1.SEQUENCE) || !in.Empty() || !seq.ReadASN1Integer(&r) ||
		!seq.ReadASN1Integer(&s) || !seq.Empty() {
		return nil, errors.New("cannot sign the JWT, because the signing key returned a malformed ECDSA signature. " +
			"If the key is in a KMS or HSM, check that device or service")
	}
	if r[0] == 0 || s[0] == 0 || len(r) > size || len(s) > size {
		return nil, errors.New("cannot sign the JWT, because the signature is not valid for the key's curve. If the " +
			"signing key is in a KMS or HSM, check whether it was replaced")
	}
	out := make([]byte, 2*size)
	copy(out[size-len(r):], r)
	copy(out[2*size-len(s):], s)
	return out, nil
}

// matchesRecord reports whether the signer was made from this record.
func (s *jwtSigner) matchesRecord(a *identity.Authority) bool {
	return s != nil && s.kid == a.ID && bytes.Equal(s.publicKey, a.PublicKey) && s.notBefore.Equal(a.NotBefore) &&
		s.notAfter.Equal(a.NotAfter)
}

// claims of a JWT-SVID (section 3), and more: iss is for consumers that know nothing of SPIFFE, and the last three are
// for members and agents. The audience is an array even when it has one value, so that consumers see one form.
type claims struct {
	Issuer   string   `json:"iss,omitempty"`
	Subject  string   `json:"sub"`
	Audience []string `json:"aud"`
	IssuedAt int64    `json:"iat"` // seconds since 1970
	Expiry   int64    `json:"exp"`
	ID       string   `json:"jti,omitempty"`

	Basis identity.Basis `json:"basis,omitzero"`
	Mark  uint64         `json:"_revision,omitempty,string"` // revocation.MarkClaim
	Stamp string         `json:"_stamp,omitempty"`           // revocation.StampClaim
}

// PreparedJWT is a JWT-SVID that was checked and is not signed yet. It is good for one Issue.
type PreparedJWT struct {
	preparedToken
	claims claims
	stamp  revocation.Stamp
	extra  map[string][]string
}

// PrepareJWT checks a request without touching a key. The ID is one of the trust domain's workloads, the audience
// has 1 to identity.MaxAudiences values. A TTL of zero is the default; the token never outlives its key. Errors wrap
// identity.ErrInvalid, identity.ErrDenied (an ID of the cluster's own) or identity.ErrUnavailable (this member
// cannot sign now).
func (c *CA) PrepareJWT(id spiffeid.ID, audience []string, ttl time.Duration) (*PreparedJWT, error) {
	p := &PreparedJWT{stamp: c.stamp(id, nil)}
	if err := p.prepare(c, "JWT-SVID", id, ttl, checkAudiencesAsText(audience)); err != nil {
		return nil, err
	}
	p.claims = claims{
		Issuer: c.cfg.JWTIssuer, Subject: id.String(), Audience: slices.Clone(audience), IssuedAt: p.issued.Unix(),
		Expiry: p.expires.Unix(), Mark: p.mark, Stamp: p.stamp.Claim(),
	}
	return p, nil
}

// checkAudiencesAsText adds to the usual limits that each audience is UTF-8, which the token's JSON requires.
func checkAudiencesAsText(audiences []string) error {
	if err := identity.CheckAudiences(audiences...); err != nil {
		return err
	}
	for _, a := range audiences {
		if !utf8.ValidString(a) {
			return fmt.Errorf("%w: audience %.50q is not valid UTF-8", identity.ErrInvalid, a)
		}
	}
	return nil
}

// SetBasis has the token say what it is issued on, if it is for Config.BasisAudience, or if it comes through an agent
// or a node, whose revocation must cover it. Call it before Issue.
func (p *PreparedJWT) SetBasis(basis func() identity.Basis) {
	o := origin.Origin{Basis: basis()}
	_, ofAgent := o.Agent()
	_, ofNode := o.Node()
	if !ofAgent && !ofNode && !slices.Contains(p.claims.Audience, p.ca.cfg.BasisAudience) {
		return
	}
	p.claims.Basis = o.Basis
}

// SetTags adds what identity.Issuance.Tags adds to a certificate. Call it before Issue.
func (p *PreparedJWT) SetTags(tags []uint32) {
	copy(p.stamp.Tags[:], tags)
	p.claims.Stamp = p.stamp.Claim()
}

// SetClaims adds claims in the form of identity.Entry.JWTClaims, and refuses reserved ones. Call it before Issue.
func (p *PreparedJWT) SetClaims(list []string) (err error) {
	if len(list) > 0 {
		p.extra, err = identity.ParseJWTClaims(list)
	}
	return err
}

// MakeUnique gives the token a random jti (RFC 7519 section 4.1.7), and returns it. Call it before Issue.
func (p *PreparedJWT) MakeUnique() string {
	p.claims.ID = rand.Text()
	return p.claims.ID
}

// payload returns all claims. An extra claim with one value is a string, and with several a list.
func (p *PreparedJWT) payload() (any, error) {
	if len(p.extra) == 0 {
		return &p.claims, nil
	}
	var own map[string]json.RawMessage
	raw, err := json.Marshal(&p.claims)
	if err == nil {
		err = json.Unmarshal(raw, &own)
	}
	if err != nil {
		return nil, fmt.Errorf("encoding the claims: %w", err)
	}
	all := map[string]any{}
	for name, values := range p.extra {
		if all[name] = values; len(values) == 1 {
			all[name] = values[0]
		}
	}
	for name, value := range own {
		all[name] = value
	}
	return all, nil
}

// Issue signs what was prepared. Only the first call can succeed; the error of another wraps identity.ErrPrecondition,
// and identity.ErrUnavailable says that the trust domain has stopped trusting the authority meanwhile. The token has
// the compact serialization and no header but alg, kid and typ (JWT-SVID sections 1 and 2).
func (p *PreparedJWT) Issue() (identity.JWTSVID, error) {
	if p == nil || p.signer == nil {
		return identity.JWTSVID{}, errors.New("cannot issue a JWT-SVID that was not prepared with PrepareJWT. This " +
			"is a bug in the calling program")
	}
	payload, err := p.payload()
	if err != nil {
		return identity.JWTSVID{}, err
	}
	token, err := p.sign(p.signer.jwt, payload)
	if err != nil {
		return identity.JWTSVID{}, err
	}
	return identity.JWTSVID{ID: p.id, Token: token, IssuedAt: p.issued, ExpiresAt: p.expires}, nil
}
