package envoy

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/api"
	envoyv1 "countersign.io/countersign/api/envoy/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh/proxy"
)

const (
	maxChains = 1024 // verdicts kept for one destination
	maxChain  = 16   // certificates, as in the proxy
)

// shown is what Envoy tells of a client. A check holds the leaf at most, but Envoy can put the chain that it verified
// into X-Forwarded-Client-Cert. That header can only ever deny.
type shown struct {
	id spiffeid.ID
	// chains are in URL-encoded PEM. They include every chain in the header, because Envoy's own cannot be told apart:
	// the client's header may come before it, and the client's SANs follow it unescaped.
	chains []string
}

func shownBy(id spiffeid.ID, source *envoyv1.AttributeContext_Peer, r *http.Request) shown {
	s := shown{id: id}
	if leaf := source.GetCertificate(); len(leaf) > 0 {
		s.chains = append(s.chains, string(leaf))
	}
	if r != nil {
		for _, rest := range strings.Split(strings.Join(r.Header[headerXFCC], ","), `Chain="`)[1:] {
			chain, _, _ := strings.Cut(rest, `"`)
			s.chains = append(s.chains, chain)
		}
	}
	return s
}

func (s shown) hasCertificate() bool { return len(s.chains) > 0 }

// revoked is all that is revoked.
type revoked struct {
	authorities *api.Revoked
	svids       *revocation.Set
}

// chains finds revoked authorities and SVIDs in clients' chains.
type chains struct {
	mu       sync.Mutex
	revoked  revoked
	verdicts map[[sha256.Size]byte]string
}

// refusal returns a reason to deny, or "".
func (c *chains) refusal(client shown, by revoked) string {
	if len(by.authorities.IDs) == 0 && by.svids == nil {
		return ""
	}
	if by.svids.Blocks(client.id, time.Now()) != nil { // it has no SVID that counts, so this needs no certificate
		return proxy.ReasonRevokedSVID
	}
	for _, chain := range client.chains {
		if reason := c.verdict(chain, by); reason != "" {
			return reason
		}
	}
	return ""
}

// verdict is chainRefusal with a cache.
func (c *chains) verdict(chain string, by revoked) string {
	key := sha256.Sum256([]byte(chain))
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.revoked != by || len(c.verdicts) >= maxChains {
		c.revoked, c.verdicts = by, map[[sha256.Size]byte]string{}
	}
	reason, known := c.verdicts[key]
	if !known {
		reason = chainRefusal(chain, by)
		c.verdicts[key] = reason
	}
	return reason
}

func chainRefusal(escaped string, by revoked) string {
	text, _ := url.PathUnescape(escaped)
	block, rest := pem.Decode([]byte(text))
	if block == nil {
		return proxy.ReasonBadSVID
	}
	for n := 1; block != nil; n++ {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil || n > maxChain {
			return proxy.ReasonBadSVID
		}
		own, above := hex.EncodeToString(cert.SubjectKeyId), hex.EncodeToString(cert.AuthorityKeyId)
		for _, id := range by.authorities.IDs {
			if strings.EqualFold(id, own) || strings.EqualFold(id, above) {
				return proxy.ReasonRevoked
			}
		}
		if id, err := x509svid.IDFromCert(cert); err == nil && n == 1 &&
			by.svids.Covers(new(revocation.OfCertificate(id, cert)), time.Now()) != nil {
			return proxy.ReasonRevokedSVID
		}
		block, rest = pem.Decode(rest)
	}
	return ""
}
