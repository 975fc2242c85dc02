package identity

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// Limits of federation. All bundles that an agent may get together fit into one message.
const (
	MaxFederations     = 96
	MaxFederatedX509   = 32
	MaxFederatedJWT    = 32
	MaxFederatedBytes  = 32 << 10 // of all certificates and keys of one bundle
	MaxFederatedURL    = 2048
	MaxFederatedKeyID  = 256
	DefaultRefreshHint = 5 * time.Minute // where a bundle names none (SPIFFE Federation, section 4.1)
)

// The profiles of a bundle endpoint (SPIFFE Federation, section 5.2).
const (
	ProfileWeb    = "https_web"    // authenticated by the web's certificate authorities
	ProfileSPIFFE = "https_spiffe" // authenticated by an SVID, and the bundle that is held already
)

// Federation is a relationship with another trust domain: where its bundle is fetched from, and the last one that was
// good.
type Federation struct {
	TrustDomain string `json:"trust_domain"`
	URL         string `json:"url"`
	Profile     string `json:"profile"`
	EndpointID  string `json:"endpoint_id,omitempty"` // https_spiffe: the SPIFFE ID that the endpoint must have
	// PublishMLDSA lets the bundle's ML-DSA keys into programs' JWKS and bundle maps.
	PublishMLDSA bool `json:"publish_ml_dsa,omitempty"`
	// Bundle verifies the trust domain's identities; nil: none was pinned, and none fetched yet.
	Bundle    *FederatedBundle `json:"bundle,omitempty"`
	CreatedAt time.Time        `json:"created_at,omitzero"`
	ManagedBy string           `json:"managed_by,omitempty"` // see Entry.ManagedBy
	// of the last change of the relationship, its bundle left out
	Revision uint64 `json:"revision,omitempty"`
}

// FederatedBundle is another trust domain's bundle as replicated.
type FederatedBundle struct {
	Sequence    uint64            `json:"sequence,omitempty"`     // 0: the partner gives none
	RefreshHint time.Duration     `json:"refresh_hint,omitempty"` // 0: the partner gives none
	X509        [][]byte          `json:"x509,omitempty"`         // DER, sorted
	JWT         map[string][]byte `json:"jwt,omitempty"`          // kid -> PKIX DER
	// when this content was pinned, or fetched for the first time
	TakenAt  time.Time `json:"taken_at,omitzero"`
	Pinned   bool      `json:"pinned,omitempty"` // by an operator, not fetched
	Revision uint64    `json:"revision,omitempty"`
}

// Bundle returns the keys as a bundle that holds nothing back.
func (b *FederatedBundle) Bundle(td spiffeid.TrustDomain) *Bundle {
	out := &Bundle{TrustDomain: td, Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT}
	if out.JWT == nil {
		out.JWT = map[string][]byte{}
	}
	return out
}

// SameKeys reports whether two bundles hold the same keys. Their certificates must be sorted.
func (b *FederatedBundle) SameKeys(o *FederatedBundle) bool {
	return slices.EqualFunc(b.X509, o.X509, bytes.Equal) && maps.EqualFunc(b.JWT, o.JWT, bytes.Equal)
}

// CheckNext refuses a bundle that is older than the last one: an endpoint that lags, or a replayed response, must not
// bring back keys that the partner has revoked.
func (f *Federation) CheckNext(next uint64) error {
	if f.Bundle == nil || next >= f.Bundle.Sequence {
		return nil
	}
	return fmt.Errorf("%w: the bundle of %q is older than the stored bundle (sequence %d is below %d). If %q was "+
		"reinstalled, get the new bundle from its admins and run: "+
		"`countersign federation update %s --bundle-file FILE`",
		ErrPrecondition, f.TrustDomain, next, f.Bundle.Sequence, f.TrustDomain, f.TrustDomain)
}

// FederationStatus is the refresh status of a relationship. The leader keeps it in memory.
type FederationStatus struct {
	LastAttempt, LastSuccess, NextRefresh time.Time
	Failures                              int    // in a row
	LastError                             string // of the last attempt; empty: it was good
	Warning                               string // an anomaly in the partner's bundle
}

// BundleEndpointID is the SPIFFE ID of the trust domain's bundle endpoint: the same on every member, because a partner
// compares it exactly and must be able to ask any of them.
func BundleEndpointID(td spiffeid.TrustDomain) (spiffeid.ID, error) {
	return spiffeid.FromSegments(td, ReservedPath, "bundle-endpoint")
}

// CheckFederation reports every fault of a relationship of the trust domain, joined; the store checks its bundle. The
// trust domain, the URL and the profile are given, none is inferred (SPIFFE Federation, section 5.1).
func CheckFederation(own spiffeid.TrustDomain, f *Federation) error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	td, err := spiffeid.TrustDomainFromString(f.TrustDomain)
	switch {
	case err != nil:
		bad("trust domain %q: %v", f.TrustDomain, err)
	case td.Name() != f.TrustDomain:
		bad("trust domain %q must be written as the bare name %q", f.TrustDomain, td.Name())
	case td == own:
		bad("cannot federate with %q, because it is this cluster's own trust domain", f.TrustDomain)
	}
	if err := CheckBundleURL(f.URL); err != nil {
		errs = append(errs, err)
	}
	checkManagedBy(f.ManagedBy, bad)
	switch f.Profile {
	case ProfileWeb:
		if f.EndpointID != "" {
			bad("an endpoint ID (%q) is only allowed with profile %s. Profile %s verifies the host name in the URL "+
				"instead",
				f.EndpointID, ProfileSPIFFE, ProfileWeb)
		}
	case ProfileSPIFFE:
		id, err := spiffeid.FromString(f.EndpointID)
		switch {
		case err != nil:
			bad("endpoint ID %q: %v", f.EndpointID, err)
		case id.TrustDomain().Name() != f.TrustDomain || id.Path() == "":
			bad("endpoint ID %q must be a SPIFFE ID with a path in the federated trust domain %q",
				f.EndpointID, f.TrustDomain)
		}
	default:
		bad("profile %q must be %s or %s", f.Profile, ProfileSPIFFE, ProfileWeb)
	}
	return errors.Join(errs...)
}

// CheckBundleURL accepts an endpoint's URL: https, without user and password (SPIFFE Federation, sections 5.2.1 and
// 5.2.2).
func CheckBundleURL(s string) error {
	if len(s) > MaxFederatedURL {
		return fmt.Errorf("%w: the URL is too long (%d bytes, the limit is %d)", ErrInvalid, len(s), MaxFederatedURL)
	}
	u, err := url.Parse(s)
	switch {
	case err != nil:
		return fmt.Errorf("%w: URL %q must have the form https://host[:port]/path", ErrInvalid, RedactURL(s))
	case u.User != nil:
		return fmt.Errorf("%w: URL %q must not contain a user or a password",
			ErrInvalid, RedactURL(s))
	case u.Scheme != "https" || u.Host == "" || u.Hostname() == "" || u.Opaque != "":
		return fmt.Errorf("%w: URL %q must have the form https://host[:port]/path", ErrInvalid, RedactURL(s))
	case u.Fragment != "":
		return fmt.Errorf("%w: URL %q must not contain a fragment (#...)", ErrInvalid, RedactURL(s))
	}
	return nil
}

// CheckIssuer checks the issuer of JWT-SVIDs: an https URL that can be compared byte for byte (OpenID Connect Discovery
// 1.0, section 3), with a path of plain segments or none.
func CheckIssuer(s string) error {
	if err := CheckBundleURL(s); err != nil {
		return err
	}
	u, err := url.Parse(s)
	if err != nil || strings.ContainsAny(s, "?#") || strings.HasSuffix(s, "/") || u.String() != s ||
		s != strings.ToLower(s[:len(s)-len(u.Path)])+u.Path {
		return fmt.Errorf("%w: issuer %q must have the form https://host[:port][/path], with a lower-case host and "+
			"no query, fragment or trailing slash", ErrInvalid, RedactURL(s))
	}
	if u.Path == "" {
		return nil
	}
	for _, segment := range strings.Split(u.Path[1:], "/") {
		if segment == "" || segment == "." || segment == ".." ||
			strings.Trim(segment, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~") != "" {
			return fmt.Errorf("%w: issuer %q has the invalid path segment %q. Use only letters, digits and - . _ ~",
				ErrInvalid, s, segment)
		}
	}
	return nil
}
