package federation

import (
	"bytes"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/store/bundlesize"
)

// MaxDocument bounds a bundle document, in bytes. Real ones are a few KiB.
const MaxDocument = 1 << 20

const (
	useX509 = "x509-svid"
	useJWT  = "jwt-svid"
	useWIT  = "wit-svid"
)

// document is the SPIFFE bundle format (SPIFFE Trust Domain and Bundle, section 4).
type document struct {
	Keys        []jose.JSONWebKey `json:"keys"` // never null: it must be there (section 4.1.3)
	Sequence    uint64            `json:"spiffe_sequence"`
	RefreshHint int64             `json:"spiffe_refresh_hint"` // seconds
}

// Marshal writes the document of a bundle. The same bundle gives the same bytes, on every member.
func Marshal(b *identity.Bundle, hint time.Duration) ([]byte, error) { return marshal(b, hint, nil) }

// marshal also lists the keys of WIT-SVIDs, by kid.
func marshal(b *identity.Bundle, hint time.Duration, wit map[string][]byte) ([]byte, error) {
	b = b.ForJSON()
	doc := document{
		Keys: []jose.JSONWebKey{}, Sequence: b.Sequence, RefreshHint: int64((hint + time.Second - 1) / time.Second),
	}
	for i, der := range b.X509 {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("encoding X.509 authority %d of the bundle: %w", i+1, err)
		}
		doc.Keys = append(doc.Keys, jose.JSONWebKey{
			Key: c.PublicKey, Certificates: []*x509.Certificate{c}, Use: useX509,
		})
	}
	for _, kid := range slices.Sorted(maps.Keys(b.JWT)) {
		key, err := x509.ParsePKIXPublicKey(b.JWT[kid])
		if err != nil {
			return nil, fmt.Errorf("encoding JWT authority %q of the bundle: %w", kid, err)
		}
		doc.Keys = append(doc.Keys, jose.JSONWebKey{Key: key, KeyID: kid, Use: useJWT})
	}
	for _, kid := range slices.Sorted(maps.Keys(wit)) {
		key, err := x509.ParsePKIXPublicKey(wit[kid])
		if err != nil {
			return nil, fmt.Errorf("encoding WIT authority %q of the bundle: %w", kid, err)
		}
		doc.Keys = append(doc.Keys, jose.JSONWebKey{Key: key, KeyID: kid, Use: useWIT})
	}
	raw, err := fips.MarshalKeys(doc)
	if err != nil {
		return nil, fmt.Errorf("encoding the bundle: %w", err)
	}
	return raw, nil
}

// Parse reads the bundle document of another trust domain. It ignores unknown parameters, key types and key uses, and
// lists the X.509 and JWT keys among them in Ignored. Any fault in a classical key rejects the whole document, because
// a partial bundle is a different bundle. Its errors wrap identity.ErrInvalid.
func Parse(td spiffeid.TrustDomain, raw []byte) (*identity.Bundle, error) {
	return parseAt(td, raw, time.Time{})
}

// parseAt is Parse without the roots that have expired at now, which then do not count towards the limits. If all have
// expired, all stay. A bundle without roots would say that the partner has revoked them, and would hide the expiry from
// "countersign check". The cause may also be this member's clock.
func parseAt(td spiffeid.TrustDomain, raw []byte, now time.Time) (*identity.Bundle, error) {
	b, err := parse(td, raw)
	if err == nil {
		if live, _, _ := identity.LiveRoots(b.X509, now); len(live) > 0 {
			b.X509 = live
		}
		err = CheckBounds(b)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the SPIFFE bundle: %w", identity.ErrInvalid, err)
	}
	return b, nil
}

func parse(td spiffeid.TrustDomain, raw []byte) (*identity.Bundle, error) {
	if len(raw) > MaxDocument {
		return nil, fmt.Errorf("the document has more than %d bytes", MaxDocument)
	}
	raw, err := textfile.Decode(raw)
	if err != nil {
		return nil, fmt.Errorf("the document is not UTF-8: %w", err)
	}
	if !utf8.Valid(raw) {
		return nil, errors.New("the document is not UTF-8")
	}
	if bytes.HasPrefix(bytes.TrimSpace(raw), []byte("-----BEGIN ")) {
		return nil, errors.New("the bundle document is PEM, not the SPIFFE format. To import PEM into an existing " +
			"federation, run: `countersign bundle set " + td.Name() + " --format pem --file FILE`")
	}
	var doc struct {
		Keys        *[]json.RawMessage `json:"keys"`
		Sequence    *uint64            `json:"spiffe_sequence"`
		RefreshHint *int64             `json:"spiffe_refresh_hint"`
	}
	dec := json.NewDecoder(bytes.NewReader(raw))
	if err := dec.Decode(&doc); err != nil {
		return nil, fmt.Errorf("the bundle document is not a JSON Web Key Set: %w", plain(err))
	}
	if _, err := dec.Token(); err != io.EOF {
		return nil, errors.New("unexpected data after the end of the JSON document")
	}
	if doc.Keys == nil {
		return nil, errors.New("the bundle document has no \"keys\" field, which is required even if the list is empty")
	}
	if len(*doc.Keys) > maxKeys {
		return nil, fmt.Errorf("the bundle document has too many keys (%d, the limit is %d)", len(*doc.Keys), maxKeys)
	}
	if doc.Sequence == nil && doc.RefreshHint == nil && forOIDC(*doc.Keys) {
		return nil, fmt.Errorf("the bundle document has keys for OIDC and none for SPIFFE. Countersign serves OIDC "+
			"keys at %s, and the SPIFFE bundle at %s", KeysPath, EndpointPath)
	}
	b := &identity.Bundle{TrustDomain: td, JWT: map[string][]byte{}}
	if doc.Sequence != nil {
		b.Sequence = *doc.Sequence
	}
	if doc.RefreshHint != nil {
		if *doc.RefreshHint < 0 || *doc.RefreshHint > maxHintSeconds {
			return nil, fmt.Errorf("the bundle's refresh hint of %d seconds is out of range", *doc.RefreshHint)
		}
		b.RefreshHint = time.Duration(*doc.RefreshHint) * time.Second
	}
	for i, k := range *doc.Keys {
		if err := addKey(b, k); errors.Is(err, errIgnored) {
			b.Ignored = append(b.Ignored, fmt.Sprintf("key %d %v", i+1, err))
		} else if err != nil {
			return nil, fmt.Errorf("key %d: %w", i+1, err)
		}
	}
	slices.SortFunc(b.X509, bytes.Compare)
	b.X509 = slices.CompactFunc(b.X509, bytes.Equal)
	return b, nil
}

// forOIDC reports whether there are keys, and all have a use of plain JOSE or none. The standard would have them
// ignored, but the result would be an empty bundle that looks healthy, and the cause is always a wrong URL.
func forOIDC(keys []json.RawMessage) bool {
	return len(keys) > 0 && !slices.ContainsFunc(keys, func(raw json.RawMessage) bool {
		var k struct {
			Use string `json:"use"`
		}
		return json.Unmarshal(raw, &k) != nil || (k.Use != "" && k.Use != "sig" && k.Use != "enc")
	})
}

const (
	maxKeys        = 8 * bundlesize.MaxKeys // of all kinds; some may be expired, or of no use here
	maxHintSeconds = 10 * 365 * 24 * 3600
)

// CheckBounds refuses a bundle that is too large for every agent to hold. A cluster below feature level 8 has lower
// limits, which its store enforces. ML-DSA keys do not count, because a member leaves out those that do not fit.
func CheckBounds(b *identity.Bundle) error {
	b = b.Without(b.PostQuantumKeys())
	if size := bundlesize.Of(b.X509, b.JWT); size.Exceeds(bundlesize.Largest()) {
		return fmt.Errorf("the bundle is too large. It has %v, and the limits are %v", size, bundlesize.Largest())
	}
	return nil
}

var errIgnored = errors.New("is ignored")

// addKey takes one key. If it skips an X.509 or JWT key, the error wraps errIgnored.
func addKey(b *identity.Bundle, raw json.RawMessage) error {
	var k struct {
		Type  string   `json:"kty"`
		Use   string   `json:"use"`
		Chain []string `json:"x5c"`
	}
	if err := json.Unmarshal(raw, &k); err != nil {
		return fmt.Errorf("not a JSON Web Key: %w", plain(err))
	}
	if k.Use != useX509 && k.Use != useJWT {
		return nil // section 4.2: unknown uses and types are ignored
	}
	add := func() error { return addJWT(b, raw) }
	if k.Use == useX509 {
		add = func() error { return addX509(b, k.Chain) }
	}

	switch {
	case k.Use == useX509 && len(k.Chain) == 0:
		return fmt.Errorf("%w, because it has no certificate", errIgnored) // X509-SVID, section 6.2
	case k.Type == "EC", k.Type == "RSA", k.Type == "OKP" && k.Use == useX509:
		return add()
	case k.Type == "AKP":
		// ML-DSA shares this type with algorithms that we do not know, so a failure must not cost the other keys.
		if err := add(); err != nil {
			return fmt.Errorf("%w, because it is not a usable ML-DSA key (%v)", errIgnored, err)
		}
		return nil
	}
	return fmt.Errorf("%w, because the key type %.20q is not supported for the use %s", errIgnored, k.Type, k.Use)
}

// addX509 takes a CA certificate, which may name any trust domain (X509-SVID, section 3.2). Section 6.2 has all
// certificates but the first ignored. The key's other parameters repeat what is in the certificate, and are not read.
func addX509(b *identity.Bundle, chain []string) error {
	der, err := base64.StdEncoding.Strict().DecodeString(chain[0])
	if err != nil {
		return fmt.Errorf("decoding the certificate: %w", err)
	}
	c, err := x509.ParseCertificate(der)
	if err != nil {
		return fmt.Errorf("parsing the certificate: %w", err)
	}
	if !c.BasicConstraintsValid || !c.IsCA || (c.KeyUsage != 0 && c.KeyUsage&x509.KeyUsageCertSign == 0) {
		return errors.New("a certificate in the bundle is not a CA certificate, so it cannot be a trusted root")
	}
	if c.PublicKeyAlgorithm == x509.UnknownPublicKeyAlgorithm {
		return fmt.Errorf("%w, because the algorithm of its certificate's key is not supported", errIgnored)
	}
	if err := identity.CheckCANames(c); err != nil {
		return err
	}
	for _, u := range c.URIs {
		if u.Scheme != "spiffe" {
			continue
		}
		if _, err := spiffeid.FromURI(u); err != nil {
			return fmt.Errorf("the certificate has the invalid SPIFFE ID %q", prose.Truncate(u.String(), 300))
		}
	}
	b.X509 = append(b.X509, der)
	return nil
}

func addJWT(b *identity.Bundle, raw json.RawMessage) error {
	var jwk jose.JSONWebKey
	if err := fips.Exempt(func() error { return jwk.UnmarshalJSON(raw) }); err != nil {
		return plain(err)
	}
	if !jwk.Valid() || !jwk.IsPublic() {
		return errors.New("not a public key")
	}
	if jwk.KeyID == "" || len(jwk.KeyID) > identity.MaxFederatedKeyID {
		return fmt.Errorf("the kid of a %s key has %d bytes, expected 1 to %d",
			useJWT, len(jwk.KeyID), identity.MaxFederatedKeyID)
	}
	if key, ok := jwk.Key.(*rsa.PublicKey); ok && (key.N.BitLen() < 2048 || key.N.BitLen() > 8192) {
		return fmt.Errorf("RSA key %q has %d bits, expected 2048 to 8192",
			prose.Truncate(jwk.KeyID, 100), key.N.BitLen())
	}
	if err := identity.CheckJWTKey(jwk.Key); err != nil {
		return fmt.Errorf("key %q: %w", prose.Truncate(jwk.KeyID, 100), err)
	}
	der, err := x509.MarshalPKIXPublicKey(jwk.Key)
	if err != nil {
		return fmt.Errorf("key %q: %w", prose.Truncate(jwk.KeyID, 100), err)
	}
	if old, ok := b.JWT[jwk.KeyID]; ok && !bytes.Equal(old, der) {
		return fmt.Errorf("two different keys have the kid %q", prose.Truncate(jwk.KeyID, 100))
	}
	b.JWT[jwk.KeyID] = der
	return nil
}

// plain shortens an error, which may quote any amount of untrusted input.
func plain(err error) error { return errors.New(prose.Truncate(err.Error(), 200)) }
