package origin

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"iter"
	"math"
	"strconv"
	"time"

	"countersign.io/countersign/identity"
)

// Digest identifies one generation of a record.
type Digest [16]byte

// digest hashes a record's names, which hold no control characters. Generation zero adds nothing, so the records of
// earlier releases keep their tags.
func digest(generation uint64, names ...string) Digest {
	text := make([]byte, 0, 256)
	for i, name := range names {
		if i > 0 {
			text = append(text, 0)
		}
		text = append(text, name...)
	}
	if generation != 0 {
		text = strconv.AppendUint(append(text, 1), generation, 10)
	}
	sum := sha256.Sum256(text)
	return Digest(sum[:len(Digest{})])
}

// tag is never 0.
func (d Digest) tag() uint32 { return max(1, binary.BigEndian.Uint32(d[:])) }

// entryDigest changes with whom the entry matches and what it gives, and not with lifetimes or DNS names.
func entryDigest(e *identity.Entry) Digest {
	names := append(make([]string, 0, 8), e.ID, e.SPIFFEID)
	for _, s := range e.Selectors {
		names = append(names, string(s))
	}
	return digest(e.Generation, names...)
}

// PowerDigest changes whenever the entry gains power. It leaves out the selectors, which a minted SVID has none of.
func PowerDigest(e *identity.Entry) Digest {
	return digest(e.PowerGeneration, "\x02power", e.ID, e.SPIFFEID)
}

// AgentDigest identifies the agent's present generation.
func AgentDigest(a *identity.Agent) Digest { return digest(a.Generation, a.ID) }

func clusterDigest(k *identity.KubeCluster) Digest { return digest(k.Generation, k.Name) }

func podDigest(k *identity.KubeCluster, uid string) Digest { return digest(k.Generation, uid) }

func bitsOf(k *identity.KubeCluster) byte { return byte(digest(0, k.Name).tag() & clusterBits) }

// EntryTag is what Origin.Entry returns for the entry's SVIDs.
func EntryTag(e *identity.Entry) uint32 { return entryDigest(e).tag() & shortTag }

// AgentTag is what Origin.Agent returns for the SVIDs that come through the agent.
func AgentTag(a *identity.Agent) uint32 { return AgentDigest(a).tag() }

// NodeTag is what Origin.Node returns for the SVIDs of the node's pods that have no agent.
func NodeTag(k *identity.KubeCluster, node string) uint32 {
	return digest(k.LiftedBans[node], k.Name, node).tag()
}

// PodTag is what Origin.Pod returns for the pod's SVIDs.
func PodTag(k *identity.KubeCluster, uid string) uint32 { return podDigest(k, uid).tag() }

// AccountTag is what Origin.Account returns for the certificates that the account gave below level 5.
func AccountTag(a *identity.ACMEAccount) uint32 {
	return digest(0, a.Name, strconv.FormatUint(a.Since, 10)).tag() & shortTag
}

// ClientTag is what Origin.Account returns for a client's certificates from level 5 on. A client chooses its ID, but
// not the nanosecond at which it joins, so it cannot choose the tag of another.
func ClientTag(a *identity.ACMEAccount, c *identity.ACMEClient) uint32 {
	return digest(c.Generation, a.Name, c.ID, strconv.FormatInt(c.JoinedAt.UnixNano(), 10)).tag() & shortTag
}

// AccountTags returns the tags of the account's certificates that still count. A nil account has none.
func AccountTags(a *identity.ACMEAccount) iter.Seq[uint32] {
	return func(yield func(uint32) bool) {
		if a == nil || !yield(AccountTag(a)) {
			return
		}
		for i := range a.Clients {
			if !yield(ClientTag(a, &a.Clients[i])) {
				return
			}
		}
	}
}

// DefaultEntry returns the entry that stands for a kube cluster's default ID, as far as an origin names it.
func DefaultEntry(trustDomainID string, k *identity.KubeCluster) *identity.Entry {
	return &identity.Entry{
		ID: identity.DefaultEntryID(k.Name), SPIFFEID: trustDomainID + k.DefaultID, Generation: k.DefaultGeneration,
	}
}

// Workload holds the records that a workload's SVID is issued on.
type Workload struct {
	Entry     *identity.Entry
	Agent     *identity.Agent       // nil: it has none
	Cluster   *identity.KubeCluster // nil: it is no pod
	Selectors []identity.Selector
}

func (w Workload) entryDigest() Digest {
	if w.Entry.IsDefault() && w.Cluster != nil {
		return digest(w.Cluster.DefaultGeneration, w.Entry.ID, w.Entry.SPIFFEID)
	}
	return entryDigest(w.Entry)
}

// Value returns the value of the selector with this name, or "".
func Value(sel []identity.Selector, name string) string {
	for _, s := range sel {
		if s.Name() == name {
			return s.Value()
		}
	}
	return ""
}

// Basis returns the SVID's tags.
func (w Workload) Basis() (b identity.Basis) {
	binary.BigEndian.PutUint32(b[:], workloadByte<<24|w.entryDigest().tag()&shortTag)
	if provider, since := identity.ProviderOf(w.Selectors); provider != "" {
		b[0] = providerByte
		binary.BigEndian.PutUint64(b[4:], since)
		return b
	}
	var holder, pod uint32
	k := w.Cluster
	if w.Agent != nil {
		b[0], holder = b[0]|ofAgent, AgentTag(w.Agent)
	} else if k != nil {
		holder = NodeTag(k, Value(w.Selectors, "k8s:node-name"))
	}
	if k != nil && k.Kubeconfig != "" {
		b[0], pod = b[0]|watched|bitsOf(k), PodTag(k, Value(w.Selectors, "k8s:pod-uid"))
	} else if k != nil {
		pod = clusterDigest(k).tag()
	}
	binary.BigEndian.PutUint32(b[4:], holder)
	binary.BigEndian.PutUint32(b[8:], pod)
	return b
}

// Digests returns the digests of an SVID that gives power.
func (w Workload) Digests() []byte {
	all := []Digest{w.entryDigest()}
	if w.Entry.Powerful() {
		all = append(all, PowerDigest(w.Entry))
	}
	if w.Agent != nil {
		all = append(all, AgentDigest(w.Agent))
	}
	if w.Cluster != nil {
		all = append(all, clusterDigest(w.Cluster), podDigest(w.Cluster, Value(w.Selectors, "k8s:pod-uid")))
	}
	return Join(all...)
}

// Join returns digests as an SVID holds them.
func Join(all ...Digest) (out []byte) {
	for _, d := range all {
		out = append(out, d[:]...)
	}
	return out
}

// OfPerson identifies a binding together with the registration of its provider. It leaves out the role, so that a new
// role applies to open sessions. A revision can recur after a restore, so the names are part of it too. It has 88 bits,
// and needs no digest.
func OfPerson(p *identity.Provider, b *identity.RoleBinding) (basis identity.Basis) {
	text := fmt.Appendf(nil, "%q %q %d %q %q %d", p.Name, p.Issuer, p.Since, b.Name, b.Group, b.Since)
	if b.Scope != "" { // a release without scopes never computes this hash
		text = fmt.Appendf(text, " %q", b.Scope)
	}
	sum := sha256.Sum256(text)
	basis[0] = personByte
	copy(basis[1:], sum[:])
	return basis
}

// BindingDigest is a checksum of the binding's name, by which it is found cheaply, followed by OfPerson. A session with
// a role in a scope has one for each binding that it rests on.
func BindingDigest(p *identity.Provider, b *identity.RoleBinding) (d Digest) {
	basis := OfPerson(p, b)
	binary.BigEndian.PutUint32(d[:], nameSum(b.Name))
	copy(d[4:], basis[:])
	return d
}

// nameSum is FNV-1a.
func nameSum(name string) uint32 {
	h := fnv.New32a()
	_, _ = h.Write([]byte(name)) // it never fails
	return h.Sum32()
}

// OfACME holds all that renewal information needs, so that any member can answer for the certificate. tag is a
// ClientTag or an AccountTag.
func OfACME(tag uint32, authority string, now time.Time, life time.Duration) (b identity.Basis) {
	binary.BigEndian.PutUint32(b[:], identity.BasisACME<<24|tag)
	binary.BigEndian.PutUint32(b[4:], digest(0, authority).tag()<<8|uint32(8*math.Log2(max(1, life.Seconds()))))
	binary.BigEndian.PutUint32(b[8:], uint32(now.Unix()))
	return b
}
