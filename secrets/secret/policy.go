package secret

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// Limits of the number of policies. The reserve is for denials, so that a full table never keeps anybody's access open.
const (
	MaxPolicies   = 20_000
	PolicyReserve = 1_000
)

// Capability is something that a policy allows or denies.
type Capability string

// The capabilities. The last five are about transit keys.
const (
	Read    Capability = "read"
	Write   Capability = "write"
	List    Capability = "list"
	Encrypt Capability = "encrypt"
	Decrypt Capability = "decrypt"
	Sign    Capability = "sign"
	Verify  Capability = "verify"
	HMAC    Capability = "hmac"
)

// Capabilities returns all capabilities, in the order in which policies list them.
func Capabilities() []Capability {
	return []Capability{Read, Write, List, Encrypt, Decrypt, Sign, Verify, HMAC}
}

// ParseCapabilities returns the named capabilities in order and without repeats. The error wraps identity.ErrInvalid.
func ParseCapabilities[S ~string](names []S) ([]Capability, error) {
	for _, n := range names {
		if !slices.Contains(Capabilities(), Capability(n)) {
			return nil, fmt.Errorf("%w: unknown capability %+.40q. Use one or more of %v",
				identity.ErrInvalid, n, Capabilities())
		}
	}
	return slices.DeleteFunc(Capabilities(), func(c Capability) bool { return !slices.Contains(names, S(c)) }), nil
}

// Policy says what some identities may do with some names. There is at most one for each Prefix and ID.
//
// A policy on Root allows nothing under the reserved prefixes: who grants "all secrets" does not expect to hand out
// logins to every database that is added later. A denial on Root does cover them.
type Policy struct {
	Prefix string           `json:"prefix"`
	ID     identity.Pattern `json:"id"`
	Can    []Capability     `json:"can"`
	Deny   bool             `json:"deny,omitempty"` // the policy denies Can instead of allowing it
	// Guarded reserves for the role security what would let an operator act as one of these identities.
	Guarded   bool   `json:"guarded,omitempty"`
	ManagedBy string `json:"managed_by,omitempty"` // see identity.Entry.ManagedBy; from level 4 on
	Revision  uint64 `json:"revision,omitempty"`   // of the last change
}

// PolicyKey returns the key of the policy with this prefix and pattern. Keys sort by prefix.
func PolicyKey(prefix string, id identity.Pattern) string { return prefix + " " + string(id) }

// Key identifies the policy, also in messages and audit records.
func (p *Policy) Key() string { return PolicyKey(p.Prefix, p.ID) }

// DeniesMore reports whether the policy denies a capability that other, which may be nil, does not deny.
func (p *Policy) DeniesMore(other *Policy) bool {
	isNew := func(c Capability) bool { return other == nil || !other.Deny || !slices.Contains(other.Can, c) }
	return p.Deny && slices.ContainsFunc(p.Can, isNew)
}

// Normalize returns a policy in its stored form. A denial without capabilities denies all of them. The error wraps
// identity.ErrInvalid.
func Normalize(p Policy) (Policy, error) {
	err := CheckPrefix(p.Prefix)
	if err != nil {
		return p, err
	}
	if p.ID, err = identity.ParsePattern(string(p.ID)); err != nil {
		return p, fmt.Errorf("%w: the policy's ID: %v", identity.ErrInvalid, err)
	}
	if p.Can, err = ParseCapabilities(p.Can); err != nil {
		return p, err
	}
	if len(p.Can) == 0 && p.Deny {
		p.Can = Capabilities()
	}
	if len(p.Can) == 0 {
		return p, fmt.Errorf("%w: the secret policy has no capabilities. Specify one or more of %v",
			identity.ErrInvalid, Capabilities())
	}
	for _, c := range p.Can {
		if c != Read && c != Write && c != List && !p.Deny && !strings.HasPrefix(p.Prefix, TransitPrefix) {
			return p, fmt.Errorf("%w: a policy on %s cannot allow %s, which applies only to transit keys. "+
				"Set the policy on %s or %sNAME", identity.ErrInvalid, p.Prefix, c, TransitPrefix, TransitPrefix)
		}
	}
	return p, nil
}

// Check accepts only what Normalize returns.
func (p *Policy) Check() error {
	n, err := Normalize(*p)
	if err == nil && (n.ID != p.ID || !slices.Equal(n.Can, p.Can)) {
		err = fmt.Errorf("%w: the record of secret policy %s is malformed. "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, p.Key())
	}
	return err
}

// Decision is the outcome of Decide.
type Decision struct {
	Allowed  bool
	Policy   *Policy // that decided; nil if none applies, which denies
	ID       string  // the caller's ID that Policy names
	Guarded  bool    // a guarded policy, for whichever identity, covers the name
	Revision uint64  // of the state that was decided on; the store sets it
}

// Policies is an index of policies. The zero value is empty. Only its reads are safe for concurrent use, and the
// policies in it must not be modified.
type Policies struct {
	byPrefix map[string]*prefixPolicies
	guarded  map[string]*Policy // by key
	count    int
}

type prefixPolicies struct {
	byID    map[identity.Pattern]*Policy
	guarded int
}

// NewPolicies indexes normalized policies.
func NewPolicies(all ...Policy) *Policies {
	x := new(Policies)
	for _, p := range all {
		x.Put(&p)
	}
	return x
}

// Put adds a policy, or replaces the one with its key.
func (x *Policies) Put(p *Policy) {
	x.Remove(p.Prefix, p.ID)
	if x.byPrefix == nil {
		x.byPrefix, x.guarded = map[string]*prefixPolicies{}, map[string]*Policy{}
	}
	at := x.byPrefix[p.Prefix]
	if at == nil {
		at = &prefixPolicies{byID: map[identity.Pattern]*Policy{}}
		x.byPrefix[p.Prefix] = at
	}
	at.byID[p.ID] = p
	x.count++
	if p.Guarded {
		at.guarded++
		x.guarded[p.Key()] = p
	}
}

// Remove removes a policy, if it is there.
func (x *Policies) Remove(prefix string, id identity.Pattern) {
	p := x.Get(prefix, id)
	if p == nil {
		return
	}
	at := x.byPrefix[prefix]
	x.count--
	if p.Guarded {
		at.guarded--
		delete(x.guarded, p.Key())
	}
	if delete(at.byID, id); len(at.byID) == 0 {
		delete(x.byPrefix, prefix)
	}
}

// Get returns nil if there is no such policy.
func (x *Policies) Get(prefix string, id identity.Pattern) *Policy {
	if at := x.byPrefix[prefix]; at != nil {
		return at.byID[id]
	}
	return nil
}

// Len returns the number of policies.
func (x *Policies) Len() int { return x.count }

// All returns the policies, ordered by key.
func (x *Policies) All() []Policy {
	out := make([]Policy, 0, x.count)
	for _, at := range x.byPrefix {
		for _, p := range at.byID {
			out = append(out, *p)
		}
	}
	return sorted(out)
}

// Guarded returns the guarded policies, ordered by key.
func (x *Policies) Guarded() (out []Policy) {
	for _, p := range x.guarded {
		out = append(out, *p)
	}
	return sorted(out)
}

func sorted(all []Policy) []Policy {
	slices.SortFunc(all, func(a, b Policy) int {
		if a.Prefix != b.Prefix {
			return strings.Compare(a.Prefix, b.Prefix)
		}
		return strings.Compare(string(a.ID), string(b.ID))
	})
	return all
}

// Decide says whether a caller with these SPIFFE IDs has a capability on a name, or on a prefix. A denial for any of
// the IDs wins, else any allowance, else the answer is no. Among equals the narrowest prefix is named. An invalid name
// is denied. The cost depends on the segments of the name and the IDs, and not on the number of policies.
//
// Under a guard only guarded allowances count, because an operator can take the identities that the others name.
func (x *Policies) Decide(ids []string, name string, c Capability) (d Decision) {
	if name != Root && faultOf(strings.TrimSuffix(name, "/")) != "" {
		return d
	}
	var patterns [][]identity.Pattern
	prefixes := prefixesOf(make([]string, 0, 8), name)
	d.Guarded = slices.ContainsFunc(prefixes, func(prefix string) bool {
		at := x.byPrefix[prefix]
		return at != nil && at.guarded > 0 && (prefix != Root || !Reserved(name))
	})
	for _, prefix := range prefixes {
		at := x.byPrefix[prefix]
		if at == nil {
			continue
		}
		grants := prefix != Root || !Reserved(name)
		for i, id := range ids {
			if i == len(patterns) {
				patterns = append(patterns, identity.PatternsOf(id))
			}
			for _, pattern := range slices.Backward(patterns[i]) {
				p := at.byID[pattern]
				if p == nil || !slices.Contains(p.Can, c) || d.Guarded && !p.Guarded && !p.Deny {
					continue
				}
				if p.Deny && (d.Policy == nil || d.Allowed) || grants && d.Policy == nil {
					d.Allowed, d.Policy, d.ID = !p.Deny, p, id
				}
			}
		}
	}
	return d
}
