// Package rollout lists everyone who holds the trust domain's roots or JWT keys, and says for each whether a change has
// reached it. Rotation gates, the reports of taints and revocations, and countersign check all read this one list.
package rollout

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"countersign.io/countersign/api/acmetimer"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// Kind says how a holder gets the keys. The values appear in the admin API.
type Kind string

// Agents and downstream clusters acknowledge what they get, and the upstream cluster sends its bundle. The others never
// report.
const (
	Agent      Kind = "agent"
	Downstream Kind = "downstream cluster"
	Upstream   Kind = "upstream cluster"
	Partner    Kind = "partner"
	ACME       Kind = "ACME account"
	OIDC       Kind = "OIDC issuer"
	Pin        Kind = "pin of kube cluster"
	OldPin     Kind = "agents with the pin"
	Java       Kind = "servers on Java"
	Pods       Kind = "pods of kube cluster"
	Programs   Kind = "programs"
	HSM        Kind = "HSM"
	CutOff     Kind = "SVIDs"
	Minted     Kind = "minted SVID of"
	Earlier    Kind = "SVIDs of the earlier authority"
	Discarded  Kind = "clients with a copy of the prepared authority"
	Rotation   Kind = "running rotation of authority"
)

// Holder is one party, or a group that the cluster cannot tell apart, such as the hosts of an ACME account.
type Holder struct {
	Kind Kind
	Name string
	// Group says that Name only describes the holder, in brackets, and is not the name of a record.
	Group bool
	// Agents is the size of a group of agents.
	Agents int
	// FetchTime is how long it needs to fetch a new key; 0: it does not poll.
	FetchTime time.Duration

	revision uint64    // of a joined cluster's registration
	since    time.Time // when the federation was created, or the account's oldest client joined; zero: unknown
	unlisted bool      // it stands for the readers of the bundle endpoint that have no record
}

// State says whether a change has reached a holder. The values appear in the admin API.
type State string

// The states.
const (
	HasIt      State = "has it"
	NotYet     State = "not yet"
	CannotKnow State = "cannot know"
)

// Status is what is known about one holder and one change.
type Status struct {
	Holder
	State     State
	Why, Todo string
	// Stranded says that it may not follow without an operator.
	Stranded bool
	// Presumed says that nothing shows that such a holder existed at the time of the change.
	Presumed bool
	// KeepsRoot says that it accepts the old authority until that expires, unless an upstream's root is replaced.
	KeepsRoot bool
	// FollowUp says that Todo only completes the change afterwards, and is no reason to refuse the change.
	FollowUp bool
}

// Settings are the parts of a member's configuration that describe holders.
type Settings struct {
	ACMEFetchTime time.Duration // 0: one period of the hosts' timer
	OIDCIssuer    string        // empty: there is none
	OIDCFetchTime time.Duration
	Kubelets      string // the kube cluster whose kubelets request their pods' certificates; empty: there is none
	KeyInToken    bool   // the next X.509 authority's key is in a PKCS#11 token
	// CAFiles reads the files of CA certificates, by the settings that name them; nil: there are none.
	CAFiles func() map[string][]byte
}

// Entries is the part of the replicated state that names the downstream clusters.
type Entries interface {
	Downstream(id string) (*identity.Entry, bool)
	DownstreamIDs() []string
}

// Records is the part of the replicated state that names partners and joined clusters, and what they hold.
type Records interface {
	Authorities() []identity.Authority
	Federations() []identity.Federation
	KubeClusters() []identity.KubeCluster
	Migration() *identity.Migration
}

// List derives the holders from this member's state and configuration. It stores nothing, and asks no other member.
type List struct {
	Settings
	TrustDomain string
	Agents      func() []identity.Agent // without the banned ones
	Entries     Entries
	Records     Records                       // nil: there are only agents and downstream clusters
	Accounts    func() []identity.ACMEAccount // nil: there are none
	Foreign     func() []identity.Foreign     // needs Records; nil: there is no upstream cluster
	// Endpoints holds the URL of our bundle endpoint for each profile that is served.
	Endpoints        map[string]string
	PartnerFetchTime func() time.Duration // required with Records
	// StartedAt returns when this member began to serve Endpoints; nil: it always has.
	StartedAt func() time.Time
	// CompleteJoins is that of kubejoin.Service; nil: "kube join" needs no flags.
	CompleteJoins func(string) string
	// Databases is databases.Service.RootCopies; nil: there are none.
	Databases func(fresh *identity.Authority) []Copy
	Providers func() []identity.Provider // nil: there are none
	// KubeconfigRoots is kube.RootsOf, and needs Records; nil: the clusters' certificates are not listed.
	KubeconfigRoots func(kubeconfig string) []byte
}

// Downstreams returns the IDs of the downstream clusters, and whether it has left one out because its entry expired.
func (l *List) Downstreams(now time.Time) (ids []string, expired bool) {
	for _, id := range l.Entries.DownstreamIDs() {
		if e, ok := l.Entries.Downstream(id); ok && !e.Expired(now) {
			ids = append(ids, id)
		} else if ok {
			expired = true
		}
	}
	return ids, expired
}

// BringsRoot reports whether holders need a new root for a prepared authority. Below an upstream they rarely do.
func (l *List) BringsRoot(a *identity.Authority) bool {
	return l.Records == nil || !slices.ContainsFunc(l.Records.Authorities(), func(b identity.Authority) bool {
		return b.State == identity.AuthorityActive && bytes.Equal(a.Anchor(), b.Anchor())
	})
}

// timerSlack lets an ACME host's timer fire late, and its script fetch the roots and reload the server.
const timerSlack = 5 * time.Second

// Outside returns the holders of a kind of key that never report to the cluster.
func (l *List) Outside(kind identity.AuthorityKind) []Holder {
	if l.Records == nil {
		return nil
	}
	all := l.partners()
	if kind == identity.AuthorityJWT {
		return append(all, l.oidcConsumers()...)
	}
	if l.Accounts != nil {
		for _, a := range l.Accounts() {
			if len(a.Clients) > 0 {
				period := acmetimer.Period(max(a.TTL, a.LongestTTL)) + timerSlack
				oldest := slices.MinFunc(a.Clients, func(x, y identity.ACMEClient) int {
					return x.JoinedAt.Compare(y.JoinedAt)
				})
				all = append(all, Holder{
					Kind: ACME, Name: a.Name, FetchTime: cmp.Or(l.ACMEFetchTime, period), since: oldest.JoinedAt,
				})
			}
		}
	}
	for _, k := range l.Records.KubeClusters() {
		if k.Joined() {
			all = append(all, Holder{Kind: Pin, Name: k.Name, revision: k.Revision})
		}
	}
	return all
}

// partners returns the trust domains that we trust, which usually trust us too. A federation in the other direction
// leaves no record here, so one holder stands for all other readers of the endpoint.
func (l *List) partners() (all []Holder) {
	fetchTime := l.PartnerFetchTime()
	for _, f := range l.Records.Federations() {
		all = append(all, Holder{Kind: Partner, Name: f.TrustDomain, FetchTime: fetchTime, since: f.CreatedAt})
	}
	if url := cmp.Or(l.Endpoints[identity.ProfileSPIFFE], l.Endpoints[identity.ProfileWeb]); url != "" {
		all = append(all, Holder{
			Kind: Partner, Name: "(any other reader of " + url + ")", Group: true, FetchTime: fetchTime,
			unlisted: true,
		})
	}
	return all
}

func (l *List) oidcConsumers() []Holder {
	if l.OIDCIssuer == "" {
		return nil
	}
	return []Holder{{Kind: OIDC, Name: l.OIDCIssuer, FetchTime: l.OIDCFetchTime}}
}

// OfRevocation returns the holders that verify SVIDs, and that no revocation reaches.
func (l *List) OfRevocation() (all []Status) {
	for _, h := range append(l.Outside(identity.AuthorityX509), l.oidcConsumers()...) {
		if h.Kind != Pin {
			all = append(all, Status{
				Holder: h, State: CannotKnow, Why: "revocations are not published, so a stolen SVID is still " +
					"accepted there",
				Todo: "deny the SPIFFE ID there until the stolen SVID expires (docs/fix/stolen-key.md)",
			})
		}
	}
	return all
}

// ToWire converts statuses for the admin API.
func ToWire(all []Status) (out []*adminv1.TrustHolder) {
	for _, s := range all {
		agents := s.Agents
		if s.Kind == Agent && !s.Group {
			agents = 1
		}

		out = append(out, &adminv1.TrustHolder{
			Kind: string(s.Kind), Name: s.Name, State: string(s.State), Why: s.Why, Todo: s.Todo,
			Group: s.Group, Agents: uint32(agents),
		})
	}
	return out
}
