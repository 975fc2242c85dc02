package mesh

import (
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Ends returns a flow's source and destination as rules name them, or nothing for an end that no rule can name. The
// destination of a connection to the outside is a prefix if the record does not say which Service it was.
func Ends(f *identity.Flow) (from string, to identity.Pattern) {
	if f.Kind != identity.TrafficOutside {
		return f.From, identity.Pattern(f.To)
	}
	caller, err := spiffeid.FromString(f.To)
	if err != nil {
		return f.To, ""
	}
	td := caller.TrustDomain()
	if s, err := ParseService(f.Peer); err == nil {
		return f.To, identity.Pattern(s.OutsideID(td))
	}
	if namespace, _, isPod := strings.Cut(f.Peer, "/"); isPod {
		return f.To, identity.Pattern(Service{Name: "*", Namespace: namespace}.OutsideID(td))
	}
	if f.Peer == identity.Folded {
		return f.To, identity.Pattern(strings.TrimSuffix(Service{Namespace: "*"}.OutsideID(td), "/"))
	}
	return f.To, ""
}
