package controller

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"k8s.io/apimachinery/pkg/util/validation"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

const (
	// maxSegments bounds the memory that one destination takes in an index.
	maxSegments = 32
	// maxRuleBytes bounds a rule's stored size. The members limit bytes too, so a quota of rules alone is not enough.
	maxRuleBytes = 4096
)

// ruleOwner is the managed_by of an Intention's rule. Without a name it is the prefix that a namespace's rules share.
func ruleOwner(cluster, namespace, name string) string {
	return "intention/" + cluster + "/" + namespace + "/" + name
}

// destinationOf resolves a resource's destination. The caller must still judge it.
func (n *naming) destinationOf(o *v1alpha1.Intention) (identity.Pattern, error) {
	to, err := n.patternOf(v1alpha1.Source{Workloads: o.Spec.To}, o.Namespace)
	if err != nil {
		return "", fmt.Errorf("%w: spec.to: %v", identity.ErrInvalid, err)
	}
	if len(pathOf(string(to))) > maxSegments {
		return "", fmt.Errorf("%w: the ID in spec.to is too long (at most %d path segments are allowed)",
			identity.ErrInvalid, maxSegments)
	}
	return to, nil
}

// patternOf resolves one end of a rule. home is the resource's namespace.
func (n *naming) patternOf(s v1alpha1.Source, home string) (identity.Pattern, error) {
	pods := s.Namespace != "" || s.ServiceAccount != ""
	switch {
	case pods && s.SPIFFEID == "" && s.TrustDomain == "":
		namespace := cmp.Or(s.Namespace, home)
		if len(validation.IsDNS1123Label(namespace)) > 0 {
			return "", fmt.Errorf("%.80q is not a valid namespace name", namespace)
		}
		if s.ServiceAccount != "" && len(validation.IsDNS1123Subdomain(s.ServiceAccount)) > 0 {
			return "", fmt.Errorf("%.80q is not a valid service account name", s.ServiceAccount)
		}
		return n.defaultIDs(cmp.Or(s.Cluster, n.cluster), namespace, s.ServiceAccount)
	case pods, s.Cluster != "", (s.SPIFFEID == "") == (s.TrustDomain == ""):
		return "", errors.New("the fields that select the workloads are missing or conflict. Select the workloads in " +
			"exactly one way, such as by serviceAccount or by spiffeID. For the options, run: `kubectl explain " +
			"intention.spec`")
	case s.SPIFFEID != "":
		return identity.ParsePattern(s.SPIFFEID)
	}
	td, err := spiffeid.TrustDomainFromString(s.TrustDomain)
	if err != nil || td.Name() != s.TrustDomain { // the parser would widen a whole ID to its trust domain
		return "", fmt.Errorf("trustDomain %.80q: expected a name such as example.org", s.TrustDomain)
	}
	return identity.ParsePattern(td.IDString())
}

// ruleOf returns the rule that a resource asks for, given its destination. Errors wrap identity.ErrInvalid.
func (n *naming) ruleOf(o *v1alpha1.Intention, to identity.Pattern) (*identity.Intention, error) {
	s := &o.Spec
	from, err := n.patternOf(s.From, o.Namespace)
	if err != nil {
		return nil, fmt.Errorf("%w: spec.from: %v", identity.ErrInvalid, err)
	}
	rule := identity.Intention{
		From: from, To: to, Action: identity.Action(s.Action), Shadow: s.Shadow, Note: s.Note,
		ManagedBy: ruleOwner(n.cluster, o.Namespace, o.Name),
	}
	if s.ExpiresAt != "" {
		at, err := time.Parse(time.RFC3339, strings.ToUpper(s.ExpiresAt))
		if at = at.UTC(); err != nil || at.Year() < 1970 || at.Year() > 9999 { // the zero time would mean never
			return nil, fmt.Errorf("%w: expiresAt %.40q: expected a time such as 2030-01-31T18:00:00Z",
				identity.ErrInvalid, s.ExpiresAt)
		}
		rule.ExpiresAt = at.Truncate(time.Second)
	}
	for _, port := range s.Ports {
		if port < 1 || port > math.MaxUint16 {
			return nil, fmt.Errorf("%w: port %d: expected 1 to 65535", identity.ErrInvalid, port)
		}
		rule.Ports = append(rule.Ports, uint16(port))
	}
	for _, m := range s.HTTP {
		match := identity.HTTPMatch{Method: m.Method, Path: m.Path}
		for _, h := range m.Headers {
			match.Headers = append(match.Headers, identity.HeaderMatch(h))
		}
		rule.HTTP = append(rule.HTTP, match)
	}
	return n.normalize(rule)
}

// normalize returns a rule as the members would store it, or why it is invalid.
func (n *naming) normalize(rule identity.Intention) (*identity.Intention, error) {
	rule, err := identity.NormalizeIntention(n.td, rule)
	if err != nil {
		return nil, err
	}
	if raw, _ := json.Marshal(&rule); len(raw) > maxRuleBytes { // only a time could fail, and that is checked
		return nil, fmt.Errorf("%w: the Intention is too large (%d bytes, the limit is %d). Split it into several "+
			"Intentions",
			identity.ErrInvalid, len(raw), maxRuleBytes)
	}
	return &rule, nil
}

// allowedByInvalid returns the calls that an invalid resource allows beyond doubt, or nil. A note decides nothing, and
// HTTP matches are alternatives, so a mistyped one takes nothing from the others. The result may be too large to store.
func (n *naming) allowedByInvalid(o *v1alpha1.Intention, to identity.Pattern) *identity.Intention {
	part := *o
	part.Spec.Note, part.Spec.HTTP = "", nil
	allowed, err := n.ruleOf(&part, to)
	if err != nil || !allows(allowed) {
		return nil
	}

	for i := range o.Spec.HTTP {
		part.Spec.HTTP = o.Spec.HTTP[i : i+1]
		if one, err := n.ruleOf(&part, to); err == nil {
			allowed.HTTP = append(allowed.HTTP, one.HTTP...)
		}
	}
	if len(o.Spec.HTTP) > 0 && len(allowed.HTTP) == 0 {
		return nil // an empty list would stand for all requests
	}
	return allowed
}

// ruleKey identifies a rule that is not stored yet by its content, which includes its resource.
func ruleKey(r *identity.Intention) string {
	raw, _ := json.Marshal(r) // normalize has encoded it
	return string(raw)
}

// sameRule compares all the fields of a rule that a resource determines.
func sameRule(a, b *identity.Intention) bool {
	return areTwins(a, b) && a.Note == b.Note && a.ExpiresAt.Equal(b.ExpiresAt)
}

// areTwins reports whether two rules of one resource differ at most in their notes and expiries.
func areTwins(a, b *identity.Intention) bool {
	return a.SameTraffic(b) && a.Action == b.Action && a.Shadow == b.Shadow
}

// stillAllows reports whether old is an allow, and next allows all of its calls for at least as long. Keeping old in
// place of next then lets no call through that the resource's author has withdrawn.
func stillAllows(next, old *identity.Intention) bool {
	return allows(next) && old.Action == identity.Allow && intention.LastsAsLong(next, old) &&
		intention.Covers(next, old)
}

// stillDenies reports whether old is a deny, and next denies all of its calls for at least as long.
func stillDenies(next, old *identity.Intention) bool {
	return denies(next) && denies(old) && intention.LastsAsLong(next, old) && intention.Covers(next, old)
}

// supersedes reports whether old changes no decision while next is stored.
func supersedes(next, old *identity.Intention) bool {
	return stillAllows(next, old) || stillDenies(next, old)
}

// liftsSooner reports whether an update brings the expiry of a deny forward. old may be nil.
func liftsSooner(next, old *identity.Intention) bool {
	return denies(old) && !intention.LastsAsLong(next, old)
}

// denies and allows report what a rule enforces. The rule may be nil.
func denies(r *identity.Intention) bool { return r != nil && r.Action == identity.Deny && !r.Shadow }
func allows(r *identity.Intention) bool { return r != nil && r.Action == identity.Allow && !r.Shadow }
