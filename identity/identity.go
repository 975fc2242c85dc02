// Package identity holds the values that every layer of Countersign shares: selectors, entries,
// evidence, issuances, authorities, bundles and the sentinel errors. It is pure: no I/O, no clock,
// no wire format. A value that came through one of its Parse or Check functions can be trusted to be
// well formed; nothing here says that it is true.
package identity

import (
	"crypto"
	"encoding/binary"
	"fmt"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// Limits at every edge. They are part of the contract with clients: raising one is compatible,
// lowering one is not.
const (
	MaxTokenBytes     = 16 << 10 // a service account token; real ones are 1 to 2 KiB
	MaxPublicKeyBytes = 1 << 10  // a PKIX public key; RSA-4096 is 550 bytes
	MaxSelectors      = 64       // of one entry or one workload
	MaxSelectorBytes  = 512
	MaxDNSNames       = 32
	MaxManagedBy      = 512
	MaxHintBytes      = 1024 // SPIFFE Workload API section 8
	MaxAudiences      = 32
	MaxAudienceBytes  = 512
	MaxBatch          = 50 // requests for X.509-SVIDs or JWT-SVIDs in one call
	MaxCheckedPeers   = 25 // SPIFFE IDs in one call of CheckPeers
	MaxX509TTL        = 24 * time.Hour
	MaxJWTTL          = 24 * time.Hour
	MinTTL            = 5 * time.Second
	Backdate          = 10 * time.Second // how long before its signing an SVID becomes valid, for slow clocks
	DefaultX509TTL    = time.Hour
	DefaultJWTTL      = 5 * time.Minute
)

// ReservedPath is the first path segment of the IDs that Countersign gives to its own parts. No entry
// and no template can yield an ID below it.
const ReservedPath = "countersign"

// MemberID is the SPIFFE ID of a member of the CA cluster. The name must be a valid path segment.
func MemberID(td spiffeid.TrustDomain, name string) (spiffeid.ID, error) {
	return spiffeid.FromSegments(td, ReservedPath, "member", name)
}

// AgentID is the SPIFFE ID of a node agent: how it was attested and a name unique within that kind.
func AgentID(td spiffeid.TrustDomain, kind string, name ...string) (spiffeid.ID, error) {
	return spiffeid.FromSegments(td, append([]string{ReservedPath, "agent", kind}, name...)...)
}

// Role says what an SVID's ID may do towards a member.
type Role int

// The roles; anything that is not the cluster's own is a workload.
const (
	RoleWorkload Role = iota
	RoleMember
	RoleAgent
)

// RoleOf derives the role from the reserved part of the ID.
func RoleOf(id spiffeid.ID) Role {
	switch {
	case hasPrefix(id.Path(), "/"+ReservedPath+"/member/"):
		return RoleMember
	case hasPrefix(id.Path(), "/"+ReservedPath+"/agent/"):
		return RoleAgent
	}
	return RoleWorkload
}

func hasPrefix(s, p string) bool { return len(s) > len(p) && s[:len(p)] == p }

// Entry says who gets which SPIFFE ID. All selectors must be among the workload's. Zero TTLs mean the
// defaults of the trust domain.
type Entry struct {
	ID            string        `json:"id"`
	Selectors     []Selector    `json:"selectors"` // sorted, unique
	SPIFFEID      string        `json:"spiffe_id"` // a Template
	X509TTL       time.Duration `json:"x509_ttl,omitempty"`
	JWTTTL        time.Duration `json:"jwt_ttl,omitempty"`
	DNSNames      []string      `json:"dns_names,omitempty"` // each a Template
	Hint          string        `json:"hint,omitempty"`
	FederatesWith []string      `json:"federates_with,omitempty"` // trust domain names
	Admin         bool          `json:"admin,omitempty"`          // see Power
	AdminRole     AdminRole     `json:"admin_role,omitempty"`
	PowerSince    time.Time     `json:"power_since,omitzero"` // set by the store: see Since
	// Downstream lets a holder of this identity ask for a certificate authority below ours, as a CA cluster of the same
	// trust domain does. Its SPIFFE ID has no placeholders.
	Downstream bool      `json:"downstream,omitempty"`
	ExpiresAt  time.Time `json:"expires_at,omitzero"`
	CreatedAt  time.Time `json:"created_at,omitzero"`
	// ManagedBy names the resource that created and reconciles the entry, such as workloadidentity/main/web, or the
	// owner that countersign apply gave it, such as git; empty: an operator created it. From level 2 on.
	ManagedBy string `json:"managed_by,omitempty"`
	// KeepDefault says that a pod keeps its kube cluster's default ID beside this one: DefaultFirst or DefaultLast.
	// Empty: it does not. From level 3 on.
	KeepDefault string `json:"keep_default,omitempty"`
	// CommonName is a Template of the subject's only attribute; empty: no subject. AllowChosenNames accepts that a
	// workload's owner can choose that name, or obtain the addresses. All three from level 3 on.
	CommonName       string   `json:"common_name,omitempty"`
	IPAddresses      []string `json:"ip_addresses,omitempty"`
	AllowChosenNames bool     `json:"allow_chosen_names,omitempty"`
	// JWTClaims are further claims of its JWT-SVIDs, each NAME=VALUE. JWTUnique gives each of those tokens a jti, and
	// agents then cache none. Both from level 4 on.
	JWTClaims []string `json:"jwt_claims,omitempty"`
	JWTUnique bool     `json:"jwt_unique,omitempty"`
	Revision  uint64   `json:"revision,omitempty"` // of the last change
	// The store sets these, from level 5 on. Generation changes with the selectors and the SPIFFE ID, and when an
	// expired entry is prolonged. PowerGeneration changes when the entry gains power, and then replaces PowerSince.
	Generation      uint64 `json:"generation,omitempty"`
	PowerGeneration uint64 `json:"power_generation,omitempty"`
	// AdminScope names the Scope to which AdminRole is limited; empty: none. From level 5 on.
	AdminScope string `json:"admin_scope,omitempty"`
}

// The position of the default ID among a pod's identities. Programs use the first one by default.
const (
	DefaultFirst = "first"
	DefaultLast  = "last"
)

// Expired reports whether the entry has ended at now.
func (e *Entry) Expired(now time.Time) bool {
	return !e.ExpiresAt.IsZero() && !now.Before(e.ExpiresAt)
}

// DefaultEntryID is the entry ID of the identity that a kube cluster's pods have without any entry.
func DefaultEntryID(cluster string) string { return "default:" + cluster }

// IsDefault reports whether the entry stands for that identity. Its revision is then the kube cluster's.
func (e *Entry) IsDefault() bool { return strings.HasPrefix(e.ID, DefaultEntryID("")) }

// DefaultKubeID is the template of the identity that a pod has without any entry.
const DefaultKubeID = "/ns/{k8s:ns}/sa/{k8s:sa}"

// KubeCluster is a Kubernetes cluster whose pods and node agents may be attested.
type KubeCluster struct {
	Name   string `json:"name"`
	Issuer string `json:"issuer"` // the exact iss of its tokens
	// OtherIssuers are additional issuers, for example while a cluster changes its issuer. They need level 3.
	OtherIssuers []string `json:"other_issuers,omitempty"`
	Audience     string   `json:"audience"` // the audience that tokens must have
	// JWKS is a JSON Web Key Set held offline; JWKSURL is where to fetch one. At the most one is set.
	JWKS    []byte `json:"jwks,omitempty"`
	JWKSURL string `json:"jwks_url,omitempty"`
	CAPEM   []byte `json:"ca_pem,omitempty"` // trusted for JWKSURL or APIServer; empty: the system's roots
	// APIServer is the URL of a joined cluster's API server. APIServerName is the name in its certificate, if that is
	// not the URL's host. Credential is never served, and a registration without one keeps that of its predecessor at
	// the same API server. All three need level 5.
	APIServer     string         `json:"api_server,omitempty"`
	APIServerName string         `json:"api_server_name,omitempty"`
	Credential    KubeCredential `json:"credential,omitzero"`
	// Kubeconfig is a path on each member's disk, "in-cluster" or KubeconfigJoined: credentials for TokenReview and
	// for watching pods. Empty: no TokenReview.
	Kubeconfig  string `json:"kubeconfig,omitempty"`
	TokenReview bool   `json:"token_review,omitempty"` // ask the API server about every token
	// AgentAccounts are the "namespace/serviceaccount" names whose pods may be node agents.
	AgentAccounts []string `json:"agent_accounts,omitempty"`
	// DefaultID is the path template for pods that no entry matches; empty: none.
	DefaultID string `json:"default_id,omitempty"`
	ManagedBy string `json:"managed_by,omitempty"` // see Entry.ManagedBy
	// Later is set by the store if the cluster was registered at level 3 or above, or was replaced since by one with
	// other keys. See Entry.Loose.
	Later    bool   `json:"later,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
	// The store sets these, from level 5 on. Generation changes with a replacement that evicts the agents, and
	// DefaultGeneration also with DefaultID. LiftedBans counts, by node, the bans that have ended.
	Generation        uint64            `json:"generation,omitempty"`
	DefaultGeneration uint64            `json:"default_generation,omitempty"`
	LiftedBans        map[string]uint64 `json:"lifted_bans,omitempty"`
	// EntriesAfter is when the members registered this cluster by themselves, beside earlier clusters. It is zero for
	// any other cluster, and a replacement keeps it. See Excludes. It needs level 10.
	EntriesAfter time.Time `json:"entries_after,omitzero"`
}

// Issuers returns all issuers of the cluster.
func (k *KubeCluster) Issuers() []string { return append([]string{k.Issuer}, k.OtherIssuers...) }

// Agent is the record of an attested node agent.
type Agent struct {
	ID        string     `json:"id"`   // SPIFFE ID
	Kind      string     `json:"kind"` // a name in the table of attestor/node
	Selectors []Selector `json:"selectors,omitempty"`
	// with KubeNode, the node whose pods it may serve; empty: no pods
	KubeCluster string `json:"kube_cluster,omitempty"`
	KubeNode    string `json:"kube_node,omitempty"`
	// KubeAccount is the "namespace/serviceaccount" of the pod token with which the agent attested. The agent stays
	// admitted while the cluster allows that account. It is empty for other kinds of attestation, and in records older
	// than this field.
	KubeAccount string    `json:"kube_account,omitempty"`
	AttestedAt  time.Time `json:"attested_at,omitzero"`
	// FirstAt is the time of the first attestation if the agent has attested again since. Its previous process may have
	// handed out SVIDs that the current one does not know of. From level 2 on.
	FirstAt time.Time `json:"first_at,omitzero"`
	// Key is the public half of the agent's lasting key (PKIX DER), which readmits the agent after its SVID has
	// expired. From level 3 on.
	Key []byte `json:"key,omitempty"`
	// SeenAt is when the agent was last connected. It is coarse: days may pass between updates. From level 3 on.
	SeenAt time.Time `json:"seen_at,omitzero"`
	// Later is set by the store if the agent was admitted at level 3 or above. See Entry.Loose.
	Later  bool `json:"later,omitempty"`
	Banned bool `json:"banned,omitempty"`
	// BannedMachine is set by the store if the ban covers every agent of the machine. A ban from before level 3 does
	// not: the other agents kept working then, and an upgrade must not stop them.
	BannedMachine bool `json:"banned_machine,omitempty"`
	// BannedName is the CommonName of a banned agent whose record has been reduced to the ban.
	BannedName string `json:"banned_name,omitempty"`
	Revision   uint64 `json:"revision,omitempty"`

	// These fields need level 4. Name and Address are only for people: the name may be the agent's own word, and the
	// address is the one from which it last attested.
	Name    string `json:"name,omitempty"`
	Address string `json:"address,omitempty"`
	// Provider and ProviderSince identify the registration whose token proved a cloud instance. The agent is served
	// while that registration lasts. It must prove Key with every token, and the store never replaces that key.
	Provider      string `json:"provider,omitempty"`
	ProviderSince uint64 `json:"provider_since,omitempty"`

	// Generation is set by the store, from level 5 on. It changes whenever the agent was shut out and may come back.
	Generation uint64 `json:"generation,omitempty"`
}

// CommonName returns the common name of the certificate with which the agent attested (x509pop). It is empty if there
// was no certificate, or no name that is valid in a selector.
func (a *Agent) CommonName() string {
	for _, s := range a.Selectors {
		if s.Name() == "agent:x509-cn" {
			return s.Value()
		}
	}
	return a.BannedName
}

// JoinToken is the record of a one-time join secret. It never holds the secret.
type JoinToken struct {
	ID          string    `json:"id"`
	Hash        []byte    `json:"hash"` // SHA-256 of the secret, 32 bytes
	Purpose     string    `json:"purpose"`
	KubeCluster string    `json:"kube_cluster,omitempty"` // of an agent: the node the operator vouches for
	KubeNode    string    `json:"kube_node,omitempty"`
	ExpiresAt   time.Time `json:"expires_at"`
	UsedAt      time.Time `json:"used_at,omitzero"`

	// These fields need level 4. An agent gets the name, and a selector for each label.
	Name      string            `json:"name,omitempty"`
	Labels    map[string]string `json:"labels,omitempty"`
	RevokedAt time.Time         `json:"revoked_at,omitzero"`

	// Replaces is the ID of the agent that is evicted when the token is used. It needs level 11.
	Replaces string `json:"replaces,omitempty"`
}

// What a join token admits.
const (
	JoinAgent  = "agent"
	JoinServer = "server"
)

// Admits is nil if the token can be spent now for the purpose. Otherwise it returns the reason, which only a caller
// that has presented the secret may see.
func (j *JoinToken) Admits(purpose string, now time.Time) error {
	switch {
	case j.Purpose != purpose:
		return fmt.Errorf("%w: join token %s was created with --%s. Create a token with --%s instead",
			ErrDenied, j.ID, j.Purpose, purpose)
	case !j.UsedAt.IsZero():
		return fmt.Errorf("%w: join token %s was already used at %s, and works only once. "+
			`Create a new token with "countersign token create"`, ErrPrecondition, j.ID, j.UsedAt.Format(time.RFC3339))
	case !j.RevokedAt.IsZero():
		return fmt.Errorf(`%w: join token %s was revoked at %s. Create a new token with "countersign token create"`,
			ErrUnauthenticated, j.ID, j.RevokedAt.Format(time.RFC3339))
	case !now.Before(j.ExpiresAt):
		return fmt.Errorf(`%w: join token %s expired at %s. Create a new token with "countersign token create"`,
			ErrUnauthenticated, j.ID, j.ExpiresAt.Format(time.RFC3339))
	}
	return nil
}

// Member is a server of the CA cluster as agents and operators see it.
type Member struct {
	ID      string `json:"id"`      // a path segment, see MemberID
	Address string `json:"address"` // host:port, one port for members, agents and admins
	// Key is the public half of the member's lasting key (PKIX DER). The other members authenticate it by this key,
	// whatever the state of its certificates. From level 3 on; empty: the member has not registered one yet.
	Key []byte `json:"key,omitempty"`
}

// AuthorityKind is what an authority signs.
type AuthorityKind string

// The kinds of authority.
const (
	AuthorityX509 AuthorityKind = "x509"
	AuthorityJWT  AuthorityKind = "jwt"
)

// AuthorityState is where an authority stands in its life: docs/operate/rotation.md. Only an active one signs.
type AuthorityState string

// The states in order. The SVIDs of a tainted authority are replaced at once, and trusted until then. A revoked
// authority is no longer in the bundle, and its key is deleted. Its record stays visible to operators until it expires.
const (
	AuthorityPrepared AuthorityState = "prepared"
	AuthorityActive   AuthorityState = "active"
	AuthorityRetiring AuthorityState = "retiring"
	AuthorityTainted  AuthorityState = "tainted"
	AuthorityRevoked  AuthorityState = "revoked"
)

// Vouched reports whether an authority in this state is in the bundle.
func (s AuthorityState) Vouched() bool {
	switch s {
	case AuthorityPrepared, AuthorityActive, AuthorityRetiring, AuthorityTainted:
		return true
	}
	return false
}

// Authority is a signing key that the trust domain vouches for, as replicated.
type Authority struct {
	ID        string         `json:"id"` // x509: hex of the certificate's subject key ID; jwt: the kid
	Kind      AuthorityKind  `json:"kind"`
	State     AuthorityState `json:"state"`
	Cert      []byte         `json:"cert,omitempty"` // x509: DER, self-signed
	PublicKey []byte         `json:"public_key"`     // PKIX DER
	// PKCS #8 DER, sealed; see AuthorityAD. Empty: the key is at KeyURI
	SealedKey []byte    `json:"sealed_key"`
	NotBefore time.Time `json:"not_before"`
	NotAfter  time.Time `json:"not_after"`
	Revision  uint64    `json:"revision,omitempty"`

	// KeyURI names the key in a KMS or an HSM that every member can use, without a PIN or any other secret.
	KeyURI string `json:"key_uri,omitempty"`
	// For an x509 authority below an upstream, Chain holds the intermediates between Cert and the upstream's roots
	// (DER). Roots holds those roots (DER), which are in the bundle instead of Cert. Upstream names the upstream for
	// operators.
	Chain    [][]byte `json:"chain,omitempty"`
	Roots    [][]byte `json:"roots,omitempty"`
	Upstream string   `json:"upstream,omitempty"`

	// When the authority entered each state, by the proposer's clock. Zero: it has not, or the record is older than
	// these fields.
	PreparedAt  time.Time `json:"prepared_at,omitzero"`
	ActivatedAt time.Time `json:"activated_at,omitzero"`
	RetiredAt   time.Time `json:"retired_at,omitzero"`
	TaintedAt   time.Time `json:"tainted_at,omitzero"`
	RevokedAt   time.Time `json:"revoked_at,omitzero"`
	// Sequence is the first bundle sequence that included the authority. Zero: the record is older than this field.
	Sequence uint64 `json:"sequence,omitempty"`
	// Vouched holds cross-certificates (DER, newest first) from earlier roots to this one, for clients that pinned an
	// earlier root.
	Vouched [][]byte `json:"vouched,omitempty"`
	// Spread is the period over which a tainted authority's SVIDs are replaced, to avoid overload.
	Spread time.Duration `json:"spread,omitempty"`
	// Hurried says that the taint only sped up a rotation. A tainted authority without it counts as stolen. An
	// emergency clears it, and no later taint sets it again. It needs feature level 9.
	Hurried bool `json:"hurried,omitempty"`
}

// JWTKey is a JWT signing key of an upstream or downstream cluster of the same trust domain.
type JWTKey struct {
	ID        string    `json:"id"`         // the kid
	PublicKey []byte    `json:"public_key"` // PKIX DER
	NotAfter  time.Time `json:"not_after"`
}

// Foreign holds the bundle's keys from another cluster of the same trust domain, by source: "upstream", or the SPIFFE
// ID of a downstream cluster.
type Foreign struct {
	Source   string   `json:"source"`
	X509     [][]byte `json:"x509,omitempty"` // DER roots; only an upstream's
	JWT      []JWTKey `json:"jwt,omitempty"`
	Revision uint64   `json:"revision,omitempty"`
	// CrossChains holds the Vouched field of each root of an upstream cluster, as concatenated DER. These certificates
	// are not part of the bundle. It needs feature level 7.
	CrossChains [][]byte `json:"cross_chains,omitempty"`
	// RevokedKeys holds every hash that an upstream cluster has reported in Above.Compromised, even if a restore has
	// made that cluster forget it since. It needs feature level 7.
	RevokedKeys [][]byte `json:"revoked_keys,omitempty"`
	// RoutineKeys holds the hashes of the keys that an upstream cluster has tainted or revoked without a theft. It
	// needs feature level 9.
	RoutineKeys [][]byte `json:"routine_keys,omitempty"`
}

// Above holds the keys that an upstream publishes. Sequence and Ending are set only if the upstream is a Countersign
// cluster.
type Above struct {
	Foreign
	Sequence      uint64   // of its bundle
	Ending        []Ending // its authorities that sign no longer
	Unconstrained bool     // the upstream omits the name constraint that a stored authority may have
	Compromised   [][]byte // SHA-256 of each public key that it has revoked as compromised
	// JWTPublishAhead is how long the clients that poll an upstream cluster's bundle need to fetch a new JWT key.
	JWTPublishAhead time.Duration
}

// Below is a downstream cluster's report to its upstream.
type Below struct {
	Keys  []JWTKey // all of its JWT signing keys
	Acked uint64   // the sequence of the upstream's bundle that the whole cluster has received
	Uses  []string // IDs of the upstream's x509 authorities that live certificates of the cluster chain to; sorted
	// PostQuantum lists the kinds of authority that sign with ML-DSA in the cluster. Only for these kinds does Acked
	// cover the upstream's ML-DSA keys.
	PostQuantum []AuthorityKind
}

// SourceUpstream is the Source of the upstream's keys.
const SourceUpstream = "upstream"

// SealState is the lifecycle state of a data key.
type SealState string

// The states in order. A pending key seals nothing: the members fetch it. The active one seals; there is one. Retired
// ones still open what was sealed under them.
const (
	SealPending SealState = "pending"
	SealActive  SealState = "active"
	SealRetired SealState = "retired"
)

// SealTerm is the replicated record of a data key. It never holds the key.
type SealTerm struct {
	Number uint32    `json:"number"`
	KeyID  []byte    `json:"key_id"` // see seal.Keyring.KeyID
	State  SealState `json:"state"`
	// members that confirmed storing the key while it was pending; sorted
	Holders   []string  `json:"holders,omitempty"`
	CreatedAt time.Time `json:"created_at"`
	Revision  uint64    `json:"revision,omitempty"`
}

// AuthorityAD is the additional data that binds a sealed authority key to its place, so that ciphertext
// moved to another authority or trust domain does not open.
func AuthorityAD(td spiffeid.TrustDomain, kind AuthorityKind, id string) []byte {
	return []byte("countersign/1|" + td.Name() + "|authority|" + string(kind) + "|" + id)
}

// SealedUnder returns the data key number in the header of a sealed value. ok is false if the value is not in the
// format of package seal.
func SealedUnder(sealed []byte) (number uint32, ok bool) {
	if len(sealed) < 5 || sealed[0] != 1 {
		return 0, false
	}
	return binary.BigEndian.Uint32(sealed[1:5]), true
}

// Bundle is what one trust domain vouches for (SPIFFE Trust Domain and Bundle, section 4).
type Bundle struct {
	TrustDomain spiffeid.TrustDomain
	Sequence    uint64
	RefreshHint time.Duration
	X509        [][]byte          // DER certificates
	JWT         map[string][]byte // kid -> PKIX DER
	// Ending lists the authorities that no longer sign, sorted by ID. It is set only for the cluster's own trust
	// domain.
	Ending []Ending `json:",omitempty"`
	// FromSPIRE holds SPIRE's keys during a migration. They are apart from X509 and JWT, so that no verifier sees them
	// unless it calls ForWorkloads.
	FromSPIRE *SPIREKeys `json:",omitempty"`
	// HeldBack has the KeyDigest of each key that ForJSON leaves out.
	HeldBack []string `json:",omitempty"`
	// Ignored describes each X.509 or JWT key that the parser of a bundle document skipped.
	Ignored []string `json:"-"`
}

// RecoveredBy is the least amount by which the bundle's sequence jumps when a cluster is recovered from a member that
// may have missed writes. An ordinary change adds one.
const RecoveredBy = 1 << 20

// Recovered reports whether the cluster was recovered between two bundle sequences. Its revisions may then be lower
// than before.
func Recovered(was, is uint64) bool { return is > was && is-was >= RecoveredBy/2 }

// Ending is an authority that is still trusted and signs no longer.
type Ending struct {
	ID      string
	Tainted bool
	Spread  time.Duration // see Authority.Spread
}

// Evidence is what a caller shows for a workload.
type Evidence struct {
	// Selectors are the agent's own observations (unix:, systemd:, docker:). Members cannot verify them, so an entry
	// must name the agents that may assert them.
	Selectors []Selector
	// Token is the pod's own service account token, audience-bound; empty for a plain process.
	Token []byte
	// ContainerID says which of the pod's containers the caller is in; empty: the agent does not tell them apart.
	ContainerID string
	// Pod is NAMESPACE/NAME/UID of a volume's pod, as the kubelet gave them. It stands in for the token while the pod
	// terminates, because the kubelet then hands over no more tokens.
	Pod string
}

// Issuance is one certificate to be signed: decided, not yet signed.
type Issuance struct {
	ID          spiffeid.ID
	PublicKey   crypto.PublicKey
	DNSNames    []string
	CommonName  string // empty: no subject
	IPAddresses []string
	TTL         time.Duration // zero: the default of the trust domain
	Basis       Basis
	Digests     []byte   // the long form of Basis, for an SVID that gives power; empty: none
	Tags        []uint32 // name its machine and kube cluster to revocations
}

// X509SVID is an issued X.509-SVID with, at the agent only, its private key.
type X509SVID struct {
	EntryID       string
	EntryRevision uint64
	ID            spiffeid.ID
	Chain         [][]byte // DER, leaf first, without the root
	Key           []byte   // PKCS #8 DER; empty at a member
	Hint          string
	NotBefore     time.Time
	NotAfter      time.Time
	FederatesWith []spiffeid.TrustDomain
	Authority     string // ID of the x509 authority that it is under; empty at a member
	EntryDigest   []byte // equal for revisions of the entry that give the same names and rights; may be empty
}

// JWTSVID is an issued JWT-SVID.
type JWTSVID struct {
	ID        spiffeid.ID
	Token     string
	Hint      string
	IssuedAt  time.Time
	ExpiresAt time.Time
}

// Update is the full state that one workload is to see: what the Workload API sends.
type Update struct {
	SVIDs []X509SVID // the first is the default; empty means that no identity is left
	// Bundles holds the own trust domain's bundle and those that the SVIDs' entries federate with. It may be nil
	// only together with an empty SVIDs.
	Bundles map[spiffeid.TrustDomain]*Bundle
}

// Change is one change of the replicated state, delivered to watchers in order.
type Change struct {
	Revision uint64
	// Reset: the state was replaced whole (a snapshot was installed, or the watcher fell behind): read all again.
	Reset bool
	// An entry: created (Old nil), updated, or deleted (New nil).
	OldEntry, NewEntry *Entry
	// An intention, likewise.
	OldIntention, NewIntention *Intention
	// An agent's record; AgentGone says that it was banned or evicted and its streams must end.
	Agent     *Agent
	AgentGone bool
	// KubeCluster is the name of a kube cluster that was put or deleted.
	KubeCluster string
	Bundle      bool // the bundle changed: its authorities, or the keys of the trust domain's other clusters
	Members     bool
	Seal        bool // the seal's terms changed
	Level       bool // the level changed, which decides the commands that members may propose
	Rotation    bool // a rotation began, or moved on
	BackupKey   bool // the backup key was set, replaced or resealed
	// Federation is the trust domain of a relationship that was put or deleted, or whose bundle changed.
	Federation string
	// Provider is the name of an identity provider that was put or deleted.
	Provider string
	// RoleBinding is the name of a role binding that was put or deleted.
	RoleBinding string
	// ACMEAccount is the name of an ACME account that was created, changed or deleted.
	ACMEAccount string
	// Secret is the name of a secret that got a version or lost one. Reserved names are reported too.
	Secret string
	// SecretPolicy is the prefix of a policy that was set or deleted.
	SecretPolicy string
	// Database is the name of a database whose record changed, or one of whose leases did. Lease is that lease's ID.
	Database, Lease string
	// RevokedTokens is the SPIFFE ID of a Vault client whose revoked tokens changed.
	RevokedTokens string
	// Scope is the name of a scope that was put or deleted.
	Scope string
	// Revocation is the key of a revocation that was made, deleted or swept.
	Revocation string
}
