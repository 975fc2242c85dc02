package federation

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/mldsa"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"

	"countersign.io/countersign/identity"
)

// The paths below the issuer's URL for JWT consumers that do not know SPIFFE: the discovery document (OpenID Connect
// Discovery 1.0, section 4), and the keys that it points to.
const (
	DiscoveryPath = "/.well-known/openid-configuration"
	KeysPath      = "/keys"
	// AuthorizePath is the authorization endpoint, which section 3 requires. Nobody logs in there.
	AuthorizePath = "/authorize"
)

// OIDCConfig configures the discovery document and the keys.
type OIDCConfig struct {
	// Issuer is the iss of the tokens: https, without a slash at its end.
	Issuer string
	// Bundle is as EndpointConfig has it.
	Bundle func() *identity.Bundle
	// MaxAge is how long consumers may keep the keys without asking again. A new key must be in the bundle for longer
	// before it signs: see PublishAhead.
	MaxAge time.Duration
	Log    *slog.Logger
}

// PublishAhead returns how long a new key must be published before it signs, if consumers may cache the keys for
// maxAge. An HTTP cache may already have held them that long, and not every consumer accounts for that.
func PublishAhead(maxAge time.Duration) time.Duration { return 2 * maxAge }

// NewDiscovery returns the handler of DiscoveryPath.
func NewDiscovery(cfg OIDCConfig) (http.Handler, error) {
	if _, err := marshalDiscovery(cfg.Issuer, &identity.Bundle{}); err != nil {
		return nil, err
	}
	return &endpoint{
		bundle: cfg.Bundle, log: cfg.Log, fresh: cfg.MaxAge, anyone: true,
		marshal: func(b *identity.Bundle) ([]byte, error) { return marshalDiscovery(cfg.Issuer, b) },
	}, nil
}

// OIDCDocuments returns what the handlers of DiscoveryPath and KeysPath serve.
func OIDCDocuments(issuer string, b *identity.Bundle) (discovery, keys []byte, err error) {
	if discovery, err = marshalDiscovery(issuer, b); err != nil {
		return nil, nil, err
	}
	keys, err = marshalKeys(b)
	return discovery, keys, err
}

func marshalDiscovery(issuer string, b *identity.Bundle) ([]byte, error) {
	if err := identity.CheckIssuer(issuer); err != nil {
		return nil, fmt.Errorf("creating the OIDC discovery document: %w", err)
	}

	// Some consumers read this list only once, so it names ES384 before any key has it. ML-DSA is named only beside
	// such a key, because few consumers know it.
	algorithms := []string{string(jose.ES256), string(jose.ES384), string(jose.RS256)}
	if slices.ContainsFunc(slices.Collect(maps.Values(b.ForJSON().JWT)), identity.IsPostQuantum) {
		algorithms = append(algorithms, string(jose.MLDSA44), string(jose.MLDSA65), string(jose.MLDSA87))
	}
	raw, err := json.Marshal(struct {
		Issuer        string   `json:"issuer"`
		Authorize     string   `json:"authorization_endpoint"`
		Keys          string   `json:"jwks_uri"`
		ResponseTypes []string `json:"response_types_supported"`
		SubjectTypes  []string `json:"subject_types_supported"`
		Algorithms    []string `json:"id_token_signing_alg_values_supported"`
		Claims        []string `json:"claims_supported"`
	}{
		issuer, issuer + AuthorizePath, issuer + KeysPath, []string{"id_token"}, []string{"public"},
		algorithms, []string{"iss", "sub", "aud", "iat", "exp"},
	})
	if err != nil {
		return nil, fmt.Errorf("creating the OIDC discovery document: %w", err)
	}
	return raw, nil
}

// RefuseLogin is the handler of AuthorizePath. It never redirects, because no client is registered (RFC 6749, section
// 4.2.2.1).
func RefuseLogin(w http.ResponseWriter, _ *http.Request) {
	http.Error(w, "This issuer has no interactive login. Workloads get their tokens from the SPIFFE Workload API.",
		http.StatusBadRequest)
}

// NewKeys returns the handler of KeysPath. It serves only the trust domain's own JWT keys, including prepared ones.
// Common libraries refuse the key use of a SPIFFE bundle, so these keys have the use "sig" and name their algorithm.
func NewKeys(cfg OIDCConfig) http.Handler {
	return &endpoint{bundle: cfg.Bundle, log: cfg.Log, fresh: cfg.MaxAge, anyone: true, marshal: marshalKeys}
}

func marshalKeys(b *identity.Bundle) ([]byte, error) {
	b = b.ForJSON()
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{}}
	for _, kid := range slices.Sorted(maps.Keys(b.JWT)) {
		key, err := x509.ParsePKIXPublicKey(b.JWT[kid])
		if err != nil {
			return nil, fmt.Errorf("encoding JWT authority %q for the JWKS: %w", kid, err)
		}
		alg, ok := algorithmOf(key)
		if !ok {
			continue // a key of an upstream or downstream cluster that OIDC consumers cannot use
		}
		set.Keys = append(set.Keys, jose.JSONWebKey{Key: key, KeyID: kid, Use: "sig", Algorithm: string(alg)})
	}
	raw, err := json.Marshal(set)
	if err != nil {
		return nil, fmt.Errorf("encoding the JWKS: %w", err)
	}
	return raw, nil
}

func algorithmOf(key crypto.PublicKey) (jose.SignatureAlgorithm, bool) {
	switch k := key.(type) {
	case *mldsa.PublicKey:
		return jose.SignatureAlgorithm(k.Parameters().String()), true
	case *rsa.PublicKey:
		return jose.RS256, true
	case *ecdsa.PublicKey:
		switch k.Curve {
		case elliptic.P256():
			return jose.ES256, true
		case elliptic.P384():
			return jose.ES384, true
		case elliptic.P521():
			return jose.ES512, true
		}
	}
	return "", false
}

// OIDCPaths are where the two documents of an issuer are served: behind its own path, if it has one.
func OIDCPaths(issuer string) (discovery, keys string) {
	_, rest, _ := strings.Cut(issuer, "://")
	_, path, ok := strings.Cut(rest, "/")
	if ok {
		path = "/" + path
	}
	return path + DiscoveryPath, path + KeysPath
}
