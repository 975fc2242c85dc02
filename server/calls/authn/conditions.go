package authn

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// denied is the sentinel for a credential that no longer counts at this door.
func (q *inquiry) denied() error {
	if q.door.requires(power) {
		return identity.RefusedNoRole
	}
	return identity.ErrDenied
}

// lacks refuses an SVID because this member has no record that it rests on.
func (q *inquiry) lacks(why string) *missing {
	return &missing{as: q.denied(), why: fmt.Sprintf("the SVID of %s is no longer accepted, because %s", q.p.ID, why)}
}

func (q *inquiry) lifetime() error {
	if q.now.Before(q.p.Expires) {
		return nil
	}
	var as error = identity.RefusedSVIDExpired
	if q.p.isAgent() { // this member's clock may be ahead, and the agent should then try another
		as = fmt.Errorf("%w: %w", as, identity.ErrWrongTime)
	}
	return fmt.Errorf("%w: the SVID of this connection expired at %s. Reconnect with a renewed SVID",
		as, q.p.Expires.UTC().Format(time.RFC3339))
}

// contact keeps a member that is cut off from serving an admin who was removed meanwhile.
func (q *inquiry) contact() error {
	if q.cfg.Cluster.Staleness() <= q.cfg.MaxStaleness {
		return nil
	}
	return fmt.Errorf("%w: this member has not heard from a leader for longer than max_staleness (%v), so it cannot "+
		"check admin roles. Use its local admin socket, or ask another member",
		identity.RefusedStale, q.cfg.MaxStaleness)
}

// Trusts reports whether a door accepts SVIDs under the authority.
func (d Door) Trusts(a identity.Authority) bool {
	return a.State.Vouched() && (a.State != identity.AuthorityTainted || !d.requires(taint))
}

func (q *inquiry) isUnder(good func(identity.Authority) bool) bool {
	return q.p.Authority != "" && slices.ContainsFunc(q.cfg.State.Authorities(),
		func(a identity.Authority) bool { return a.ID == q.p.Authority && good(a) })
}

// authority matters below an upstream, whose roots are in the bundle: any other CA under them could sign any name.
func (q *inquiry) authority() error {
	switch {
	case q.isUnder(func(a identity.Authority) bool { return a.State.Vouched() }):
		return nil
	case q.p.isAgent(): // after a denial it would drop its workloads' SVIDs
		return UnknownAuthorityError(q.p.ID.String())
	}
	why := fmt.Sprintf("the certificate of %s was not issued by a member of this cluster "+
		"under a CA that the cluster still trusts", q.p.ID)
	if identity.IsPerson(q.p.ID) {
		why += ", so the session has ended. To log in again, run: `countersign login`"
	}
	return &missing{as: identity.ErrDenied, why: why, reason: errcode.ErrUntrustedAuthority}
}

// UnknownAuthorityError invites a retry, because this member may not know the SVID's authority yet.
func UnknownAuthorityError(id string) error {
	return fmt.Errorf("%w: the certificate of %s was signed by an authority that this member does not know or no "+
		"longer trusts. Try another member, or connect with a new SVID", identity.ErrUnavailable, id)
}

// taint keeps whoever has stolen an authority's key from turning it into something that outlasts the revocation.
func (q *inquiry) taint() error {
	if q.isUnder(q.door.Trusts) {
		return nil
	}
	return fmt.Errorf("%w: the SVID of %s was signed by authority %s, which is tainted. Reconnect with a new SVID, "+
		"or log in again with \"countersign login\"", identity.ErrUnauthenticated, q.p.ID, q.p.Authority)
}

// MemberName returns the name in a member's ID.
func MemberName(id spiffeid.ID) string {
	return strings.TrimPrefix(id.Path(), "/"+identity.ReservedPath+"/member/")
}

func (q *inquiry) membership() error {
	forMembers := q.door == Member || q.door == MemberAlone
	if !q.p.isMember() && !forMembers {
		return nil
	}
	if !q.p.isMember() || q.p.ID.TrustDomain() != q.cfg.TrustDomain {
		return fmt.Errorf("%w: this call is for members only (the servers of the CA cluster)", identity.ErrDenied)
	}
	name := MemberName(q.p.ID)
	for _, m := range q.cfg.State.Members() {
		if m.ID != name {
			continue
		}
		// A removed member's certificate must not pass for a later member with the same name.
		if len(m.Key) > 0 && !bytes.Equal(m.Key, q.p.Key) {
			return fmt.Errorf("%w: the persistent key (member.key) of %s differs from the registered one. If the "+
				"caller was replaced by a new member, shut the caller down. If the current member lost its key, "+
				"remove that member before you join it again: `countersign cluster remove %s`",
				identity.ErrDenied, q.p.ID, name)
		}
		return nil
	}
	return fmt.Errorf("%w: %s is not on the list of members. It was removed, or is not registered yet",
		identity.ErrDenied, q.p.ID)
}

func (q *inquiry) binding() error {
	if !identity.IsPerson(q.p.ID) {
		return nil
	}
	all := q.cfg.Providers.RoleBindings()
	for i := range all {
		b := &all[i]
		if !q.p.Origin.MayRestOn(b) {
			continue
		}
		if p, ok := q.cfg.Providers.Provider(b.Provider); ok && p.Login != nil && q.p.Origin.RestsOn(p, b) {
			if q.bindings = append(q.bindings, b); q.Binding == nil || b.Scope == "" {
				q.Binding = b
			}
		}
	}
	if q.Binding != nil {
		return nil
	}
	return &missing{as: q.denied(), why: fmt.Sprintf("the session of %s has ended, because its role binding or "+
		"provider was removed or changed. To log in again, run: `countersign login`", q.p.ID)}
}

func (q *inquiry) provider() error {
	if name, since := identity.ProviderOf(q.p.Selectors); name != "" {
		p, _ := q.cfg.Providers.Provider(name)
		return CheckProvided(q.cfg.TrustDomain, p, since, q.p.Selectors, q.cfg.State.Agent)
	}
	since, ok := q.p.Origin.Provider()
	if !ok || slices.ContainsFunc(q.cfg.Providers.Providers(),
		func(p identity.Provider) bool { return p.Since == since }) {
		return nil
	}
	return q.lacks("its identity provider was deleted or changed")
}

func (q *inquiry) account() error {
	if signer := q.p.acme; signer != nil {
		client := signer.account.Client(signer.id)
		if client == nil || client.Deactivated || q.cfg.CheckAccount == nil {
			return fmt.Errorf("%w: this ACME client can no longer use ACME account %s. The account was deleted, or "+
				"the client was deactivated or removed",
				identity.ErrDenied, signer.account.Name)
		}
		return q.cfg.CheckAccount(signer.account)
	}
	if !q.p.Origin.IsACME() {
		return nil
	}
	if q.accountStands(q.p.Origin, q.p.ID.String()) {
		return nil
	}
	return q.lacks("its ACME account was deleted or rekeyed, no longer has this client, or may no longer use this ID")
}

// accountStands reports whether a certificate's account still has its client. id may be empty.
func (c *Checker) accountStands(o origin.Origin, id string) bool {
	tag, _ := o.Account()
	return slices.ContainsFunc(c.cfg.State.Tagged(origin.Accounts, tag), func(name string) bool {
		a, ok := c.cfg.Accounts.ACMEAccount(name)
		if !ok || id != "" && a.SPIFFEID != id {
			return false
		}
		for have := range origin.AccountTags(a) {
			if have == tag {
				return c.cfg.CheckAccount(a) == nil
			}
		}
		return false
	})
}

// Renewal is what a serial number tells about an ACME certificate.
type Renewal struct {
	IssuedAt time.Time
	Lifetime time.Duration // up to a tenth too short
	// Replace says that its authority no longer signs, or that its account has ended.
	Replace bool
}

// Renewal returns false for a Basis that is not of an ACME certificate.
func (c *Checker) Renewal(b identity.Basis) (r Renewal, ok bool) {
	o := origin.Origin{Basis: b}
	if !o.IsACME() {
		return r, false
	}
	r.IssuedAt, r.Lifetime = o.Validity()
	// An authority that is only prepared here may already sign at a member that is ahead.
	current := slices.ContainsFunc(c.cfg.State.Authorities(), func(a identity.Authority) bool {
		return a.Kind == identity.AuthorityX509 && o.IsAuthority(a.ID) &&
			(a.State == identity.AuthorityActive || a.State == identity.AuthorityPrepared)
	})
	r.Replace = !current || !c.accountStands(o, "")
	return r, true
}

// outlived reports whether something that was granted on evidence is older than a record's generation.
func (q *inquiry) outlived(generation uint64) bool {
	return q.p.Revision != 0 && generation > q.p.Revision
}

func (q *inquiry) cluster() error {
	if name := origin.Value(q.p.Selectors, "k8s:cluster"); name != "" {
		if k, ok := q.cfg.State.KubeCluster(name); !ok || q.outlived(k.Generation) {
			return fmt.Errorf("%w: Kubernetes cluster %q is not registered", identity.ErrDenied, name)
		}
	}
	if !q.p.Origin.InCluster() || len(q.clusters()) > 0 {
		return nil
	}
	return q.lacks("its Kubernetes cluster was removed")
}

// clusters returns the kube clusters that the SVID's pod may be of.
func (q *inquiry) clusters() (found []identity.KubeCluster) {
	for _, k := range q.cfg.State.KubeClusters() {
		if q.p.Origin.IsCluster(&k) {
			found = append(found, k)
		}
	}
	return found
}

func (q *inquiry) entry() error {
	tag, ok := q.p.Origin.Entry()
	if !ok {
		return nil
	}
	for _, id := range q.cfg.State.Tagged(origin.Entries, tag) {
		if e, ok := q.cfg.State.Entry(id); ok && q.gave(e) {
			return nil
		}
	}
	for _, k := range q.clusters() {
		if k.DefaultID != "" && q.gave(origin.DefaultEntry(q.cfg.TrustDomain.IDString(), &k)) {
			return nil
		}
	}
	return q.lacks("its entry was deleted or changed, or has expired")
}

// gave also compares the ID, because an operator could make up an entry with the same tag. That takes the role
// security if the entry can give a guarded ID or spells out an admin's, and no template gives an admin's.
func (q *inquiry) gave(e *identity.Entry) bool {
	id := q.p.ID.String()
	byTemplate := e.SPIFFEID != id && !q.door.requires(power) &&
		identity.MayGive(e.SPIFFEID, e.Selectors, identity.Pattern(id))
	return (e.SPIFFEID == id || byTemplate) && !e.Expired(q.now) && q.p.Origin.IsEntry(e)
}
