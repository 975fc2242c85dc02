package imports

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

// The limits of a catalog.
const (
	MaxBytes    = 1 << 20 // as JSON
	MaxGateways = 16
	maxIDBytes  = 2048 // SPIFFE ID standard, section 2.3
)

// Catalog lists what one kube cluster exports. Nobody changes it once it has a Version.
type Catalog struct {
	Version  string            `json:"version"` // equal contents have equal versions, on all members
	Gateways []string          `json:"gateways,omitempty"`
	Exports  map[string][]Port `json:"exports,omitempty"` // by NAME.NAMESPACE, of a Service or a StatefulSet's pod
	// Truncated: the newest exports are left out, because of MaxBytes.
	Truncated bool `json:"truncated,omitempty"`
	// Stale: the member that made it has lost its watch of the cluster.
	Stale bool `json:"stale,omitempty"`
}

// Port is an exported port. It may have IDs beside a problem, and the gateway then decides.
type Port struct {
	Number  uint16   `json:"number"`
	IDs     []string `json:"ids,omitempty"`
	Problem Problem  `json:"problem,omitempty"`
}

// Problem says why a port cannot be called. It is a code, so that none of a partner's words reach an operator.
type Problem string

// The problems.
const (
	Undecided    Problem = "undecided" // the IDs of its pods are not known yet
	NotReady     Problem = "not-ready"
	NoProxy      Problem = "no-proxy"
	NotFederated Problem = "not-federated"
)

// Fault explains a problem of an export to the trust domain that imports it.
func (p Problem) Fault(name mesh.Service, from Source, importer spiffeid.TrustDomain) *Fault {
	look := "check the pods in the exporting cluster: `countersign mesh status " + name.Namespace + "`"
	switch p {
	case NotReady:
		return Faultf(look, "Service %s has no ready pod with an identity in %s", name, from)
	case NoProxy:
		return Faultf(look, "not every pod of %s in %s has a mesh proxy for the Service's exported port", name, from)
	case NotFederated:
		return Faultf("go to the exporting trust domain and "+HowToFederate,
			"the pods of %s in %s do not federate with %s, so they would reject callers from that trust domain",
			name, from, importer)
	}
	return Faultf(look, "%s cannot be called in %s", name, from)
}

// SetVersion derives the version from the content.
func (c *Catalog) SetVersion() {
	c.Version = ""
	data, _ := json.Marshal(c) // its types cannot fail
	c.Version = fmt.Sprintf("%.16x", sha256.Sum256(data))
}

var (
	version  = regexp.MustCompile(`^[0-9A-Za-z]{1,64}$`)
	hostName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9.-]{0,252}$`)
)

// Decode reads a partner's catalog. It refuses all of one that names an ID outside the partner's own trust domain. It
// ignores unknown fields, which later releases may add.
func Decode(partner spiffeid.TrustDomain, data []byte) (*Catalog, error) {
	if len(data) > MaxBytes {
		return nil, fmt.Errorf("the list of exported Services is larger than %d bytes", MaxBytes)
	}
	c := &Catalog{}
	if json.Unmarshal(data, c) != nil || !version.MatchString(c.Version) {
		return nil, errors.New("the response is not a valid list of exported Services")
	}
	if err := CheckGateways(c.Gateways); err != nil {
		return nil, err
	}
	for name, ports := range c.Exports {
		if _, err := mesh.ParseService(name); err != nil {
			return nil, fmt.Errorf("invalid name of an exported Service: %w", err)
		}
		for _, port := range ports {
			for _, text := range port.IDs {
				id, err := spiffeid.FromString(text)
				if err != nil || !id.MemberOf(partner) || id.Path() == "" || len(text) > maxIDBytes {
					return nil, fmt.Errorf("the exported Service %s claims the ID %.200q, which is not a valid "+
						"workload ID in trust domain %s",
						name, text, partner)
				}
			}
		}
	}
	return c, nil
}

// CheckGateways refuses what is not HOST:PORT, and addresses that would lead a caller to its own pod or link.
func CheckGateways(addresses []string) error {
	if len(addresses) > MaxGateways {
		return fmt.Errorf("too many gateway addresses (%d, the limit is %d)", len(addresses), MaxGateways)
	}
	for _, address := range addresses {
		host, port, err := net.SplitHostPort(address)
		number, portErr := strconv.ParseUint(port, 10, 16)
		remote := hostName.MatchString(host) && !strings.EqualFold(strings.TrimSuffix(host, "."), "localhost")
		if ip, err := netip.ParseAddr(host); err == nil {
			remote = ip.Zone() == "" && ip.Unmap().IsGlobalUnicast()
		}
		if err != nil || portErr != nil || number == 0 || !remote {
			return fmt.Errorf("the gateway address %.300q must be a HOST:PORT that other clusters can reach", address)
		}
	}
	return nil
}

// Entries is the part of the replicated state that Federating reads. *store.Store implements it.
type Entries interface {
	EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry]
}

// Federating returns those of the IDs that may come from an entry that federates with the partner. The default ID of a
// kube cluster federates with nobody.
func Federating(state Entries, ids []string, partner string, now time.Time) map[string]bool {
	asked, found := map[string]bool{}, map[string]bool{}
	for _, id := range ids {
		asked[id] = true
	}
	for e := range state.EntriesFor(func(id string) bool { return asked[id] || strings.Contains(id, "{") }) {
		switch {
		case !slices.Contains(e.FederatesWith, partner), e.Expired(now):
		case asked[e.SPIFFEID]:
			found[e.SPIFFEID] = true
		default:
			for id := range asked {
				if !found[id] && identity.MayGive(e.SPIFFEID, e.Selectors, identity.Pattern(id)) {
					found[id] = true
				}
			}
		}
	}
	return found
}
