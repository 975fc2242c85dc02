package input

import (
	"bytes"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/textfile"
)

const (
	// MaxBundleBytes limits a bundle's file or ConfigMap. maxBundleRoots limits its roots, each of which costs
	// signature checks.
	MaxBundleBytes = 1 << 20
	maxBundleRoots = 64
)

// ReadBundle reads the X.509 authorities (DER) of a trust domain from a file: PEM certificates, or a bundle in the
// SPIFFE format (SPIFFE Trust Domain and Bundle, section 4).
func ReadBundle(path string) ([][]byte, error) {
	raw, err := ReadFile(path, MaxBundleBytes)
	if err != nil {
		return nil, err
	}
	roots, err := ParseRoots(raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return roots, nil
}

// WarnOfDamage logs a warning if part of a PEM file is unreadable and gets skipped, or if the file is out of date. If
// the file cannot be opened, the code that needs it reports that.
func WarnOfDamage(log *slog.Logger, setting, path string) {
	raw, err := ReadFile(path, MaxBundleBytes)
	if err != nil {
		return
	}
	certs, err := certfile.Parse(raw)
	if err != nil && !isJSON(raw) {
		log.Warn("a file with certificates is damaged", "setting", setting, "file", path, "error", err)
	}
	if err := outOfDate(certs, strings.HasSuffix(setting, "cert_file"), time.Now()); err != nil {
		log.Warn("a certificate has expired or is not valid yet; replace it, or check the clock",
			"setting", setting, "file", path, "error", err)
	}
}

// outOfDate judges a chain by its first certificate. A set of roots is out of date only if all of them are, because
// the bundles of systems contain old ones.
func outOfDate(certs []*x509.Certificate, chain bool, now time.Time) (err error) {
	for _, c := range certs {
		if err = certfile.CheckDates(c, now); err == nil || chain {
			break
		}
	}
	return err
}

// isJSON looks at the first visible ASCII character, so that JSON which cannot be decoded is not reported as bad PEM.
func isJSON(raw []byte) bool {
	first := slices.IndexFunc(raw, func(b byte) bool { return b > ' ' && b <= '~' })
	return first >= 0 && raw[first] == '{'
}

// ParseRoots reads the X.509 authorities (DER) from PEM or a SPIFFE bundle. Any fault fails the whole bundle, because
// half a bundle would verify only half of the members. The exception is damage that encoding/pem skips: see
// WarnOfDamage. Its errors wrap identity.ErrInvalid.
func ParseRoots(raw []byte) ([][]byte, error) {
	if len(raw) > MaxBundleBytes {
		return nil, fmt.Errorf("%w: the bundle is too large (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(raw), MaxBundleBytes)
	}
	parse := rootsFromPEM
	if isJSON(raw) {
		text, err := textfile.Value(raw)
		if err != nil {
			return nil, fmt.Errorf("%w: reading the bundle: %v", identity.ErrInvalid, err)
		}
		parse, raw = rootsFromSPIFFE, text
	}
	roots, err := parse(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: reading the bundle: %v", identity.ErrInvalid, err)
	}
	if len(roots) == 0 || len(roots) > maxBundleRoots {
		return nil, fmt.Errorf(
			"%w: the bundle has %d X.509 authorities (expected 1 to %d). To print the cluster's bundle, run: "+
				"`countersign bundle show --format pem`",
			identity.ErrInvalid, len(roots), maxBundleRoots)
	}
	for i, der := range roots {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("%w: cannot parse X.509 authority %d of the bundle: %v",
				identity.ErrInvalid, i+1, err)
		}
		if !c.IsCA {
			return nil, fmt.Errorf("%w: certificate %d of the bundle (%s) is not a CA certificate. Use the CA's "+
				"certificate, not a leaf",
				identity.ErrInvalid, i+1, c.Subject)
		}
	}
	return roots, nil
}

func rootsFromPEM(raw []byte) (roots [][]byte, err error) {
	blocks, err := certfile.Passing(certfile.Blocks(raw))
	if err != nil {
		return nil, err
	}
	if len(blocks) == 0 && len(bytes.TrimSpace(raw)) > 0 {
		return nil, fmt.Errorf("the content is neither PEM nor SPIFFE JSON")
	}
	for _, b := range blocks {
		if b.Type != "CERTIFICATE" {
			return nil, fmt.Errorf("found a PEM block of type %q, but a bundle must contain only certificates", b.Type)
		}
		roots = append(roots, b.Bytes)
	}
	return roots, nil
}

func rootsFromSPIFFE(raw []byte) (roots [][]byte, err error) {
	var doc struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if err := json.Unmarshal(raw, &doc); err != nil {
		return nil, fmt.Errorf("the content is not a SPIFFE bundle (JSON with a list of keys)")
	}
	for i, r := range doc.Keys {
		var use struct {
			Use string `json:"use"`
		}
		if json.Unmarshal(r, &use) != nil || use.Use != "x509-svid" { // the JWT keys, and what a later standard adds
			continue
		}
		var k struct {
			Chain []string `json:"x5c"`
		}
		if err := json.Unmarshal(r, &k); err != nil {
			return nil, fmt.Errorf("the x5c field of key %d (x509-svid) is not a list of certificates", i+1)
		}
		if len(k.Chain) == 0 { // X509-SVID, section 6.2: ignore such a key, and all certificates but the first
			continue
		}
		der, err := base64.StdEncoding.DecodeString(k.Chain[0])
		if err != nil {
			return nil, fmt.Errorf("the certificate (x5c) of key %d (x509-svid) is not base64", i+1)
		}
		roots = append(roots, der)
	}
	return roots, nil
}

// CertPool reads the PEM certificates of a setting's file.
func CertPool(field, path string) (*x509.CertPool, error) {
	raw, err := Read(path)
	if err != nil {
		return nil, fmt.Errorf("reading %s: %w", field, err)
	}
	pool, err := certfile.Pool(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: %s %s: %v", identity.ErrInvalid, field, path, err)
	}
	return pool, nil
}

// Roots returns a function that reads CertPool anew. If the setting is empty it returns nil, for the system's roots.
func Roots(field, path string) func() (*x509.CertPool, error) {
	return func() (*x509.CertPool, error) {
		if path == "" {
			return nil, nil
		}
		return CertPool(field, path)
	}
}
