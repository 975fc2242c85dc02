package files

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"countersign.io/countersign/cmd/internal/run/files/keystore"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/workloadapi/files"
)

// material is what the files of a folder are made from, apart from tokens.
type material struct {
	answer *workloadapi.X509Context // which has svid and x509
	svid   *x509svid.SVID
	x509   *x509bundle.Set
	jwt    *jwtbundle.Set
	// jsonRoots is x509 without the roots that are held back from bundle maps.
	jsonRoots *x509bundle.Set
	partial   string // see api.PartialKey; empty if the agent has found all selectors
}

// content is a file's bytes.
type content struct {
	data    []byte
	from    [sha256.Size]byte // a hash of what it was made from, because a store's bytes differ each time
	id      spiffeid.ID       // a token's subject
	keyID   string            // only of a token
	beside  *x509.Certificate // only of a token: the X.509-SVID when it was fetched
	renewAt time.Time         // only of a token
	endsAt  time.Time         // only of a token
}

// render makes any file but a token. It returns last if nothing has changed.
func (f *file) render(m material, last *content) (*content, error) {
	var data []byte
	var err error
	switch f.Format {
	case "pkcs12", "jks":
		return f.store(m, last)
	case "pem":
		data, err = f.pem(m)
	case "bundle_map":
		data, err = f.bundleMap(m)
	case "jwks":
		var keys []jose.JSONWebKey
		for _, b := range chosen(f, m, "", m.jwt.Bundles()) {
			keys = append(keys, jwtKeys(b, "sig")...) // JOSE libraries skip a key whose use is jwt-svid
		}
		data, err = json.Marshal(keySet(keys))
	case helperJWKS:
		all := map[string][]byte{} // a []byte is written in base64
		for _, b := range m.jwt.Bundles() {
			if all[b.TrustDomain().Name()], err = json.Marshal(keySet(jwtKeys(b, ""))); err != nil {
				return nil, err
			}
		}
		data, err = json.Marshal(all)
	}
	if err != nil {
		return nil, err
	}
	return &content{data: data, from: sha256.Sum256(data)}, nil
}

// chosen returns the bundles that a part of the file holds, or that all its parts hold if part is empty.
func chosen[B interface{ TrustDomain() spiffeid.TrustDomain }](f *file, m material, part string, all []B) []B {
	own := cmp.Or(f.TrustDomain, m.svid.ID.TrustDomain().Name())
	return slices.DeleteFunc(all, func(b B) bool {
		in := "federated"
		if b.TrustDomain().Name() == own {
			in = "bundle"
		}
		return !f.holds(in) || part != "" && part != in
	})
}

// missingBundle reports a trust domain that the file names and the identity does not trust. The file is written all the
// same, without roots, because the old ones must not outlive a federation.
func (f *file) missingBundle(m material) error {
	if f.TrustDomain == "" || len(chosen(f, m, "bundle", m.x509.Bundles())) > 0 {
		return nil
	}
	return fmt.Errorf("%s has no roots, because the registration entry of %s %w with %s",
		f.Name, m.svid.ID, errNotFederated, f.TrustDomain)
}

var errNotFederated = errors.New("does not federate")

func (f *file) certificates(m material, part string) (certs []*x509.Certificate) {
	switch part {
	case "chain":
		return m.svid.Certificates
	case "leaf":
		return m.svid.Certificates[:1]
	case "intermediates":
		return m.svid.Certificates[1:]
	}
	for _, b := range chosen(f, m, part, m.x509.Bundles()) {
		certs = append(certs, b.X509Authorities()...)
	}
	return certs
}

func (f *file) pem(m material) (data []byte, err error) {
	for _, part := range f.Holds {
		if part == "key" {
			block, err := keyBlock(m.svid.PrivateKey, f.KeyForm)
			if err != nil {
				return nil, err
			}
			data = append(data, pem.EncodeToMemory(block)...)
			continue
		}
		for _, c := range f.certificates(m, part) {
			if !f.omitExpired || time.Now().Before(c.NotAfter) {
				data = append(data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})...)
			}
		}
	}
	return data, nil
}

func keyBlock(key crypto.Signer, form string) (*pem.Block, error) {
	switch form {
	case "pkcs1":
		if k, ok := key.(*rsa.PrivateKey); ok {
			return &pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(k)}, nil
		}
		return nil, fmt.Errorf("%w: key_form pkcs1 needs an RSA key, but the SVID has another key type. Set "+
			"key_type: rsa-2048 in the agent's configuration, or use pkcs8", identity.ErrInvalid)
	case "sec1":
		if k, ok := key.(*ecdsa.PrivateKey); ok {
			der, err := x509.MarshalECPrivateKey(k)
			return &pem.Block{Type: "EC PRIVATE KEY", Bytes: der}, err
		}
		return nil, fmt.Errorf("%w: key_form sec1 needs an EC key, but the SVID has another key type. Set key_type: "+
			"ec-p256 in the agent's configuration, or use pkcs8", identity.ErrInvalid)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return &pem.Block{Type: "PRIVATE KEY", Bytes: der}, err
}

func (f *file) store(m material, last *content) (*content, error) {
	password, err := f.password()
	if err != nil {
		return nil, err
	}
	inputs, err := f.pem(m)
	if err != nil {
		return nil, err
	}
	c := &content{from: sha256.Sum256(append(inputs, password...))}
	if last != nil && last.from == c.from {
		return last, nil
	}
	s := keystore.Store{Alias: f.Alias}
	if f.holds("key") {
		if s.Key, err = x509.MarshalPKCS8PrivateKey(m.svid.PrivateKey); err != nil {
			return nil, err
		}
		defer clear(s.Key)
		for _, cert := range m.svid.Certificates {
			s.Chain = append(s.Chain, cert.Raw)
		}
	}
	for _, b := range chosen(f, m, "", m.x509.Bundles()) {
		for _, root := range b.X509Authorities() {
			sum := sha256.Sum256(root.Raw)
			alias := fmt.Sprintf("%s-%x", b.TrustDomain().Name(), sum[:8])
			s.Roots = append(s.Roots, keystore.Root{Alias: alias, DER: root.Raw})
		}
	}
	if f.Format == "jks" {
		c.data, err = s.JKS(password, time.Now())
		return c, err
	}
	c.data, err = s.PKCS12(password)
	return c, err
}

// password reads the store's password. It is read for each write, so that it can be changed.
func (f *file) password() (string, error) {
	if f.PasswordFile == "" {
		return "changeit", nil // Java's custom for trust stores, which hold no secret
	}
	data, info, err := files.Read(f.PasswordFile, 1024)
	if err != nil {
		return "", fmt.Errorf("%w: password_file: %v", identity.ErrInvalid, err)
	}
	if mode := info.Mode().Perm(); mode&0o006 != 0 {
		return "", fmt.Errorf("%w: password_file %s has mode %04o, which gives every user access. For a Secret "+
			"volume, set defaultMode: 0440. Otherwise, run: `chmod o-rw %s`",
			identity.ErrInvalid, f.PasswordFile, mode, shellword.Quote(f.PasswordFile))
	}
	password := strings.TrimRight(string(data), "\r\n")
	if password == "" || !isPrintable(password) { // Java refuses other passwords for PKCS#12
		return "", fmt.Errorf("%w: password_file %s must contain one line of printable ASCII", identity.ErrInvalid,
			f.PasswordFile)
	}
	return password, nil
}

// bundleMap writes section 5 of SPIFFE Trust Domain and Bundle. It has no JWT keys, which some gRPC libraries refuse.
func (f *file) bundleMap(m material) ([]byte, error) {
	domains := map[string]jose.JSONWebKeySet{}
	for _, b := range chosen(f, m, "", m.jsonRoots.Bundles()) {
		var keys []jose.JSONWebKey
		for _, root := range b.X509Authorities() {
			keys = append(keys, jose.JSONWebKey{
				Key: root.PublicKey, Certificates: []*x509.Certificate{root}, Use: "x509-svid",
			})
		}
		domains[b.TrustDomain().Name()] = keySet(keys)
	}
	return fips.MarshalKeys(map[string]any{"trust_domains": domains})
}

// jwtKeys returns a bundle's keys in a fixed order, so that the same keys make the same file.
func jwtKeys(b *jwtbundle.Bundle, use string) (keys []jose.JSONWebKey) {
	all := b.JWTAuthorities()
	for _, id := range slices.Sorted(maps.Keys(all)) {
		keys = append(keys, jose.JSONWebKey{Key: all[id], KeyID: id, Use: use})
	}
	return keys
}

// keySet writes no keys as an empty list, not as null.
func keySet(keys []jose.JSONWebKey) jose.JSONWebKeySet {
	return jose.JSONWebKeySet{Keys: append([]jose.JSONWebKey{}, keys...)}
}

// errEnded means that the agent has said that this process does not have the identity.
var errEnded = errors.New("this process does not have the requested identity")

// choose returns the folder's SVID.
func (d *folder) choose(svids []*x509svid.SVID) (*x509svid.SVID, error) {
	var has []string
	for _, s := range svids {
		if (d.Identity == "" || d.Identity == s.ID.String()) && (d.Hint == "" || d.Hint == s.Hint) {
			return s, nil
		}
		has = append(has, fmt.Sprintf("%s (hint %q)", s.ID, s.Hint))
	}
	return nil, fmt.Errorf("%w: %w %s. Its identities are %s", identity.ErrDenied, errEnded,
		cmp.Or(d.Identity, "with the hint "+d.Hint), strings.Join(has, ", "))
}

// Standard returns the files of the commands that take no configuration: the key first, then the certificates, and a
// bundle for each trust domain.
func Standard(svid *x509svid.SVID, bundles *x509bundle.Set) ([]files.File, error) {
	if _, err := bundles.GetX509BundleForTrustDomain(svid.ID.TrustDomain()); err != nil {
		return nil, fmt.Errorf("finding the bundle of %s: %w", svid.ID.TrustDomain(), err)
	}
	list := []file{
		{Name: "key.pem", Holds: []string{"key"}, mode: 0o600},
		{Name: "svid.pem", Holds: []string{"chain"}, mode: 0o644},
		{Name: "bundle.pem", Holds: []string{"bundle"}, mode: 0o644},
	}
	for _, b := range bundles.Bundles() {
		if td := b.TrustDomain(); td != svid.ID.TrustDomain() && !b.Empty() {
			list = append(list, file{
				Name: "bundle-" + td.Name() + ".pem", Holds: []string{"bundle"}, TrustDomain: td.Name(), mode: 0o644,
			})
		}
	}
	var out []files.File
	for _, f := range list {
		data, err := f.pem(material{svid: svid, x509: bundles})
		if err != nil {
			return nil, fmt.Errorf("encoding %s: %w", f.Name, err)
		}
		out = append(out, files.File{Name: f.Name, Data: data, Mode: f.mode})
	}
	return out, nil
}
