package identity

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// belowPrefix begins the organizational unit that marks the authority of a downstream cluster.
const belowPrefix = "Countersign cluster below "

// BelowMark returns the organizational unit for the subject of a downstream cluster's authority. It identifies the
// downstream entry's SPIFFE ID. It stays the same when the authority is renewed, and has less than 64 bytes (RFC 5280
// appendix A).
func BelowMark(downstream spiffeid.ID) string {
	sum := sha256.Sum256([]byte(downstream.String()))
	return belowPrefix + hex.EncodeToString(sum[:16])
}

// belowMarks returns the sorted marks in a chain. A downstream cluster cannot shed its mark, because every verified
// chain of a certificate that it signed includes the marked authority.
func belowMarks(chain []*x509.Certificate) []string {
	var out []string
	for _, c := range chain {
		for _, ou := range c.Subject.OrganizationalUnit {
			if c.IsCA && strings.HasPrefix(ou, belowPrefix) {
				out = append(out, ou)
			}
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// CheckSameCluster refuses, with ErrDenied, a peer whose certificate another cluster of the trust domain issued: a
// downstream cluster, which can sign any name, a sibling or the upstream. chains are the peer's verified chains, and
// own are the chains that this cluster's members may present.
func CheckSameCluster(chains [][]*x509.Certificate, own ...[]*x509.Certificate) error {
	for _, o := range own {
		want := belowMarks(o)
		for _, chain := range chains {
			if slices.Equal(belowMarks(chain), want) {
				return nil
			}
		}
	}
	return fmt.Errorf("%w: the peer's certificate was issued by another cluster of the trust domain, such as a "+
		"downstream cluster",
		ErrDenied)
}
