package node

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// The kinds of node attestation, as in identity.Agent.Kind and the selector agent:kind.
const (
	KindJoin    = "join_token"
	KindKube    = "kube"
	KindX509Pop = "x509pop"
	KindTPM     = "tpm"
	// The kinds of cloud instances have the names of their providers' presets.
	KindAWS   = "aws"
	KindGCP   = "gcp"
	KindAzure = "azure"
)

// kinds is the table of kinds. Names and segments are in stored records and in SVIDs, so they never change.
var kinds = []Kind{
	{Name: KindJoin, Segment: "join", SelectorPrefix: identity.SelectorAgentLabel + ":"},
	{Name: KindKube, Segment: "kube"},
	{Name: KindX509Pop, Segment: "x509pop", SelectorPrefix: "agent:x509-", Setting: "x509pop.ca_file"},
	{Name: KindTPM, Segment: "tpm", SelectorPrefix: "agent:tpm-", Setting: "tpm.keys_file"},
	{Name: KindAWS, Segment: "aws", SelectorPrefix: "agent:aws-"},
	{Name: KindGCP, Segment: "gcp", SelectorPrefix: "agent:gcp-"},
	{Name: KindAzure, Segment: "azure", SelectorPrefix: "agent:azure-"},
}

// Kind describes one kind of node attestation.
type Kind struct {
	// Name appears in agents' records, in the selector agent:kind, in the audit log and in metrics.
	Name string
	// Segment follows /countersign/agent/ in the SPIFFE IDs of its agents.
	Segment string
	// SelectorPrefix begins each selector of this kind's own. It is empty if there are none.
	SelectorPrefix string
	// Setting turns the kind on at a member. It is empty if the kind is always on.
	Setting string
}

// Kinds returns all kinds.
func Kinds() []Kind { return slices.Clone(kinds) }

// TPMKind returns the row for the verifier in attestor/tpm, which is apart because of its libraries.
func TPMKind() Kind { return kindNamed(KindTPM) }

// kindNamed returns the zero Kind for an unknown name.
func kindNamed(name string) Kind {
	for _, k := range kinds {
		if k.Name == name {
			return k
		}
	}
	return Kind{}
}

// KindOf returns the kind of the agent with the ID, as spelled in records. It is empty if the ID is not an agent's.
func KindOf(id spiffeid.ID) string {
	rest, ok := strings.CutPrefix(id.Path(), "/"+identity.ReservedPath+"/agent/")
	if !ok {
		return ""
	}
	segment, _, _ := strings.Cut(rest, "/")
	for _, k := range kinds {
		if k.Segment == segment {
			return k.Name
		}
	}
	return ""
}

// Reattestable reports whether an agent of the kind can prove itself again after a restart without an operator:
// a join secret is spent, the other evidence stays with the node.
func Reattestable(kind string) bool { return kindNamed(kind).Name != "" && !KeepsKey(kind) }

// Agent makes the record of an agent of this kind. Whatever the facts say, it has neither the ID nor the selectors of
// another kind.
func (k Kind) Agent(td spiffeid.TrustDomain, f Facts, now time.Time) (identity.Agent, error) {
	if len(f.Name) == 0 {
		return identity.Agent{}, fmt.Errorf("%w: the %s agent has no name", identity.ErrInvalid, k.Name)
	}
	id, err := identity.AgentID(td, k.Segment, f.Name...)
	if err != nil {
		return identity.Agent{}, fmt.Errorf("%w: cannot build a SPIFFE ID for the %s agent %q: %v",
			identity.ErrInvalid, k.Name, f.Name, err)
	}
	if (f.KubeCluster == "") != (f.KubeNode == "") {
		return identity.Agent{}, fmt.Errorf(
			"%w: the %s agent %s must have both a Kubernetes cluster and a node, or neither (got cluster %q and node "+
				"%q). This is a bug in the node attestor",
			identity.ErrInvalid, k.Name, id, f.KubeCluster, f.KubeNode)
	}
	raw := []string{"agent:id:" + id.String(), "agent:kind:" + k.Name}
	if f.KubeCluster != "" {
		raw = append(raw, "agent:kube-cluster:"+f.KubeCluster, "agent:kube-node:"+f.KubeNode)
	}
	for _, s := range f.Selectors {
		if k.SelectorPrefix == "" || !strings.HasPrefix(s, k.SelectorPrefix) {
			return identity.Agent{}, fmt.Errorf("%w: %s attestation cannot produce the selector %q. This is a bug in "+
				"the node attestor",
				identity.ErrInvalid, k.Name, s)
		}
	}
	selectors, err := identity.ParseSelectors(append(raw, f.Selectors...))
	if err != nil {
		return identity.Agent{}, fmt.Errorf("invalid selectors for the %s agent %s: %w", k.Name, id, err)
	}
	return identity.Agent{
		ID: id.String(), Kind: k.Name, Selectors: selectors, AttestedAt: now,
		KubeCluster: f.KubeCluster, KubeNode: f.KubeNode, KubeAccount: f.KubeAccount,
		Name: identity.AgentName(f.Hostname), Provider: f.Provider, ProviderSince: f.ProviderSince, Key: f.Key,
	}, nil
}
