package vaultapi

import (
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/server/calls/authn"
)

// Only this cluster's own authorities count, and not the whole bundle. An upstream's other CAs and downstream clusters
// can sign any name in the trust domain, and would otherwise read every secret.

// verified remembers the SVIDs whose signatures were good, by their hashes. Handler.admit judges them at every request.
type verified struct {
	mu sync.Mutex
	of map[[sha256.Size]byte]credential
}

func (v *verified) get(key [sha256.Size]byte) (credential, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	c, ok := v.of[key]
	return c, ok
}

func (v *verified) put(key [sha256.Size]byte, c credential) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.of == nil || len(v.of) >= maxRemembered {
		v.of = map[[sha256.Size]byte]credential{}
	}
	v.of[key] = c
}

// verifyOnce runs verify, within the strangers' limits, unless it has accepted this SVID before. The kind keeps a
// certificate, which is public, from being accepted as a token.
func (h *Handler) verifyOnce(r *request, kind string, svid []byte,
	verify func() (credential, error)) (credential, error) {
	key := sha256.Sum256(append([]byte(kind+"\x00"), svid...))
	if c, ok := h.verified.get(key); ok {
		return c, nil
	}
	if err := h.limits.countStranger(r.caller.Addr, h.cfg.Now()); err != nil {
		return credential{}, err
	}
	release, err := h.limits.waitForSlot(r.Context())
	if err != nil {
		return credential{}, err
	}
	defer release()
	c, err := verify()
	if err == nil {
		_, err = identity.ParseWorkloadID(h.cfg.TrustDomain, c.ID)
	}
	if err != nil {
		return credential{}, fmt.Errorf("%w: verifying the %s: %v", identity.ErrUnauthenticated, kind, err)
	}
	h.verified.put(key, c)
	return c, nil
}

// fromCertificate verifies the client's X.509-SVID. The handshake has proved that the client has its key.
func (h *Handler) fromCertificate(r *request) (credential, error) {
	if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
		return credential{}, fmt.Errorf("%w: no client certificate and no token", identity.ErrUnauthenticated)
	}
	shown := r.TLS.PeerCertificates
	return h.verifyOnce(r, "X.509-SVID", shown[0].Raw, func() (credential, error) { return h.verifyX509(shown) })
}

func (h *Handler) verifyX509(shown []*x509.Certificate) (credential, error) {
	var roots []*x509.Certificate
	ids := map[string]string{} // of the authorities, by certificate
	for _, a := range h.cfg.Authorities() {
		if a.Kind != identity.AuthorityX509 || !authn.Vault.Trusts(a) {
			continue
		}
		cert, err := x509.ParseCertificate(a.Cert)
		if err != nil {
			return credential{}, fmt.Errorf("parsing authority %s: %w", a.ID, err)
		}
		roots, ids[string(cert.Raw)] = append(roots, cert), a.ID
	}
	id, chains, err := x509svid.Verify(identity.Anchored(shown, roots),
		x509bundle.FromX509Authorities(h.cfg.TrustDomain, roots), x509svid.WithTime(h.cfg.Now()))
	if err != nil {
		return credential{}, err
	}
	chain := chains[0]
	root := chain[len(chain)-1]
	if err := identity.CheckSameCluster(chains[:1], []*x509.Certificate{root}); err != nil {
		return credential{}, err
	}
	first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
	return credential{
		Method: "cert", ID: id.String(), Serial: chain[0].SerialNumber.Text(16), Authority: ids[string(root.Raw)],
		From: chain[0].NotBefore.Unix(), Until: first.NotAfter.Unix(),
		Basis: identity.BasisOfSerial(chain[0].SerialNumber), Issued: chain[0].NotBefore.Unix(),
		Mark: uint64(revocation.OfCertificate(id, chain[0]).Mark),
	}, nil
}

func (h *Handler) fromJWT(r *request, token string) (credential, error) {
	return h.verifyOnce(r, "JWT-SVID", []byte(token), func() (credential, error) { return h.verifyJWT(token) })
}

// verifyJWT follows JWT-SVID sections 2 to 4. go-spiffe's validation would use the system's clock and accept a token
// for a minute after its end. The parser's errors are dropped, because they may quote the token.
func (h *Handler) verifyJWT(token string) (credential, error) {
	if len(token) > identity.MaxTokenBytes || !identity.IsCompact(token) {
		return credential{}, errors.New("the token is not a JWT")
	}
	parsed, err := fips.ParseToken(jwt.ParseSigned, token, identity.JWTAlgorithms[jose.SignatureAlgorithm]())
	if err != nil {
		return credential{}, errors.New("the token is not a JWT, or its algorithm is not allowed for a JWT-SVID")
	}
	header := parsed.Headers[0]
	if typ, ok := header.ExtraHeaders[jose.HeaderType]; ok && typ != "JWT" && typ != "JOSE" {
		return credential{}, errors.New("the token's typ header is neither JWT nor JOSE")
	}
	all := h.cfg.Authorities()
	i := slices.IndexFunc(all, func(a identity.Authority) bool {
		return a.Kind == identity.AuthorityJWT && a.ID == header.KeyID && authn.Vault.Trusts(a)
	})
	if i < 0 {
		return credential{}, errors.New("the token's signing key is not trusted. It may be from another cluster, or " +
			"tainted or revoked")
	}
	key, err := x509.ParsePKIXPublicKey(all[i].PublicKey)
	if err != nil {
		return credential{}, fmt.Errorf("parsing authority %s: %w", all[i].ID, err)
	}
	var claims struct {
		jwt.Claims
		Basis identity.Basis `json:"basis"`
		Mark  uint64         `json:"_revision,string"` // revocation.MarkClaim
	}
	if parsed.Claims(key, &claims) != nil || claims.Expiry == nil {
		return credential{}, errors.New("the token's signature or claims are not valid")
	}
	// Each further audience is a party that could show the token here.
	if len(claims.Audience) != 1 || claims.Audience[0] != h.cfg.Audience {
		return credential{}, fmt.Errorf("the token's only audience must be %q", h.cfg.Audience)
	}
	c := credential{Method: "jwt", ID: claims.Subject, Authority: all[i].ID, Until: claims.Expiry.Time().Unix()}
	if claims.IssuedAt != nil {
		c.Issued = claims.IssuedAt.Time().Unix()
	}
	if c.Basis, c.Mark = claims.Basis, claims.Mark; claims.NotBefore != nil {
		c.From = claims.NotBefore.Time().Unix()
	}
	return c, nil
}

// unverified is what a JWT says about itself. Before it is verified, that may only select the verifier.
type unverified struct {
	jwt.Claims
	keyID  string
	podUID string
}

// peek returns the zero value for a malformed token.
func peek(token string) unverified {
	parsed, err := fips.ParseToken(jwt.ParseSigned, token,
		append(identity.JWTAlgorithms[jose.SignatureAlgorithm](), jose.EdDSA))
	var claims jwt.Claims
	if err != nil || parsed.UnsafeClaimsWithoutVerification(&claims) != nil {
		return unverified{}
	}

	var private struct {
		Kubernetes struct {
			Pod struct {
				UID string `json:"uid"`
			} `json:"pod"`
		} `json:"kubernetes.io"`
	}
	_ = parsed.UnsafeClaimsWithoutVerification(&private) // another issuer may give the claim another form
	return unverified{claims, parsed.Headers[0].KeyID, private.Kubernetes.Pod.UID}
}
