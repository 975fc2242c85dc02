package manifest

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
)

// Check adds the faults that a member of the trust domain would find in any state: those of each record by itself, and
// records that are there twice. It reads no file and makes no connection.
func (in *Input) Check(td spiffeid.TrustDomain, now time.Time) {
	said := map[string]string{}
	for _, r := range in.Records {
		k := KindOf(r.Value)
		keys, err := check(td, r, now)
		if err = cmp.Or(err, identity.CheckManagedBy(*Owner(r.Value))); err != nil {
			in.Faults.Add(r.Place, "%.2000s", Reason(err))
			continue
		}
		for _, key := range keys {
			if first := said[k.Name+"\n"+key]; first != "" {
				in.Faults.Add(r.Place, "%s defines the same %s. Remove one of the two", first, k.Noun)
				break
			}
			said[k.Name+"\n"+key] = r.Place
		}
	}
}

// check returns a record's faults, and the keys that no other record of its kind may have.
func check(td spiffeid.TrustDomain, r Record, now time.Time) (keys []string, _ error) {
	switch v := r.Value.(type) {
	case *identity.Entry:
		wire := api.EntryToWire(v)
		e, err := api.EntryFromWire(wire)
		if err = cmp.Or(node.CheckSelectors(wire.Selectors), err); err != nil || v.Expired(now) {
			return nil, err
		}
		return []string{fmt.Sprintf("%q %q", e.SPIFFEID, e.Selectors)}, identity.CheckEntry(td, e)
	case *identity.Intention:
		if r.Delete {
			return []string{v.ID}, nil
		}
		return checkIntention(td, v, now)
	case *secret.Policy:
		p, err := secret.Normalize(*v)
		return []string{p.Key()}, err
	case *identity.KubeCluster:
		_, _, err := pubkeys.OfKube(v).Accept()
		return []string{v.Name}, cmp.Or(err, identity.CheckKubeCluster(td, v))
	case *identity.Provider:
		return []string{v.Name}, checkProvider(*v)
	case *identity.Scope:
		_, err := scope.Normalize(td, *v)
		return []string{v.Name}, err
	case *identity.RoleBinding:
		return []string{v.Name}, identity.CheckRoleBinding(v)
	case *identity.Federation:
		return []string{v.TrustDomain}, identity.CheckFederation(td, v)
	case *identity.ACMEAccount:
		return []string{v.Name}, checkACMEAccount(td, *v)
	}
	return nil, fmt.Errorf("this release cannot validate a record of type %T. This is a bug in Countersign",
		r.Value) // TestCheckAcceptsEveryKind finds such a kind
}

func checkIntention(td spiffeid.TrustDomain, given *identity.Intention, now time.Time) (keys []string, _ error) {
	r, err := identity.NormalizeIntention(td, *given)
	if given.ID != "" {
		keys, err = []string{given.ID}, cmp.Or(err, identity.CheckIntentionID(given.ID))
	}
	if !given.Expired(now) {
		keys = append(keys, fmt.Sprintf("%q %s %s %s %v %q %t", r.ManagedBy, r.Action, r.From, r.To, r.Ports, r.HTTP,
			r.Shadow))
	}
	return keys, err
}

// checkProvider leaves out what follows from a preset, because only members know the platforms.
func checkProvider(p identity.Provider) error {
	if p.Audience = cmp.Or(p.Audience, "countersign"); p.Preset != "" {
		p.Issuer = cmp.Or(p.Issuer, "https://preset.invalid")
	}
	if p.Login != nil {
		l := *p.Login
		l.GroupsClaim, l.NameClaim = cmp.Or(l.GroupsClaim, "groups"), cmp.Or(l.NameClaim, "email")
		l.SessionTTL, p.Login = cmp.Or(l.SessionTTL, identity.DefaultSessionTTL), &l
	}
	_, _, err := pubkeys.OfProvider(&p).Accept()
	return errors.Join(identity.CheckProvider(&p), err)
}

func checkACMEAccount(td spiffeid.TrustDomain, a identity.ACMEAccount) error {
	a.TTL, a.MaxClients = cmp.Or(a.TTL, identity.MaxX509TTL), max(1, a.MaxClients)
	if a.Challenges = slices.Compact(slices.Clone(a.Challenges)); len(a.Challenges) == 0 {
		a.Challenges = []string{identity.ChallengeHTTP}
	}
	_, err := identity.ParseWorkloadID(td, a.SPIFFEID)
	return cmp.Or(err, identity.CheckACMEAccount(&a))
}

// TrustDomain returns the trust domain that most of the records take for their own, or "" if none names one.
func (in *Input) TrustDomain() (most string) {
	counts := map[string]int{}
	for _, r := range in.Records {
		var id string
		switch v := r.Value.(type) {
		case *identity.Entry:
			id = v.SPIFFEID
		case *identity.Intention:
			id = string(v.To)
		case *identity.ACMEAccount:
			id = v.SPIFFEID
		case *identity.Scope:
			if len(v.IDs) > 0 {
				id = string(v.IDs[0])
			}
		}
		rest, isID := strings.CutPrefix(id, "spiffe://")
		name, _, _ := strings.Cut(rest, "/")
		if _, err := spiffeid.TrustDomainFromString(name); isID && err == nil {
			if counts[name]++; counts[name] > counts[most] {
				most = name
			}
		}
	}
	return most
}
