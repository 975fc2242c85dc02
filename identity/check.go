package identity

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// CheckEntry reports every fault of a new entry of the trust domain, joined; nil means that it can be stored.
func CheckEntry(td spiffeid.TrustDomain, e *Entry) error { return CheckChange(td, nil, e) }

// CheckChange is CheckEntry for an entry that replaces old (nil: none). A privileged entry that is Loose may stay so if
// the change grants nothing new.
func CheckChange(td spiffeid.TrustDomain, old, e *Entry) error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	if len(e.Selectors) == 0 {
		bad("the entry has no selectors, so it would match every workload. Add at least one, such as k8s:ns:default")
	}
	raw := make([]string, len(e.Selectors))
	proven := false
	for i, s := range e.Selectors {
		raw[i] = string(s)
		proven = proven || s.Proven()
	}
	if _, err := ParseSelectors(raw); err != nil {
		errs = append(errs, err)
	} else if !proven && len(e.Selectors) > 0 {
		bad("this entry does not say which nodes it applies to, so any agent could claim the identity. Add an agent " +
			"selector, such as agent:label:role:web, agent:id:ID or agent:kube-node:NAME")
	}
	if slices.ContainsFunc(e.Selectors, Selector.Fact) && KubeClusterOf(e.Selectors) == "" {
		bad("this entry selects pods by label or by owner (such as a Deployment), but names no Kubernetes cluster, " +
			"so a pod in any registered cluster could match. Add the selector k8s:cluster:NAME")
	}
	errs = append(errs, checkIDTemplate(td, e.SPIFFEID))
	if t, err := ParseTemplate(e.SPIFFEID); e.Downstream && err == nil && len(t.Names()) > 0 {
		bad("SPIFFE ID %q has placeholders, which a downstream entry must not have. Use the exact ID of the "+
			"downstream cluster", e.SPIFFEID)
	}
	checkPower(e, bad)
	errs = append(errs, checkScopedRole(e.AdminRole, e.AdminScope))
	checkProviderEntry(e, bad)
	if why := e.Loose(); e.Powerful() && why != "" && len(e.Selectors) > 0 && (old == nil || e.Extends(old)) {
		bad("the selectors are too broad for an admin or downstream entry, because %s", why)
	}
	if !slices.Contains([]string{"", DefaultFirst, DefaultLast}, e.KeepDefault) {
		bad("keep_default %q must be %s or %s", e.KeepDefault, DefaultFirst, DefaultLast)
	}
	if len(e.DNSNames) > MaxDNSNames {
		bad("too many DNS names (%d, the limit is %d)", len(e.DNSNames), MaxDNSNames)
	}
	for _, n := range e.DNSNames {
		errs = append(errs, checkDNSTemplate(n))
	}
	errs = append(errs, checkSubject(e))
	if _, err := ParseJWTClaims(e.JWTClaims); err != nil {
		errs = append(errs, err)
	}
	for _, ttl := range []struct {
		name string
		v    time.Duration
		max  time.Duration
	}{{"x509_ttl", e.X509TTL, MaxX509TTL}, {"jwt_ttl", e.JWTTTL, MaxJWTTL}} {
		if ttl.v != 0 && (ttl.v < MinTTL || ttl.v > ttl.max) {
			bad("%s is %v, but must be from %v to %v", ttl.name, ttl.v, MinTTL, ttl.max)
		}
	}
	checkManagedBy(e.ManagedBy, bad)
	if ByController(e.ManagedBy) && e.Powerful() {
		bad("an entry that the controller manages (%s) cannot be an admin or downstream entry. Create such an entry "+
			"with \"countersign entry create\"",
			e.ManagedBy)
	}
	if len(e.Hint) > MaxHintBytes {
		bad("the hint is too long (%d bytes, the limit is %d)", len(e.Hint), MaxHintBytes)
	}
	for _, f := range e.FederatesWith {
		if ftd, err := spiffeid.TrustDomainFromString(f); err != nil {
			bad("federates_with %q: %v", f, err)
		} else if ftd == td {
			bad("federates_with %q is this cluster's own trust domain", f)
		}
	}
	return errors.Join(errs...)
}

// ByController reports whether a manager is a resource of Kubernetes, and not an owner of files. Its name has a slash.
// Whoever may write that resource needs no admin role, so its entries must give no power.
func ByController(managedBy string) bool { return strings.Contains(managedBy, "/") }

// CheckManagedBy checks the name of a record's manager. The error wraps ErrInvalid.
func CheckManagedBy(s string) (err error) {
	checkManagedBy(s, func(format string, args ...any) {
		err = fmt.Errorf("%w: %s", ErrInvalid, fmt.Sprintf(format, args...))
	})
	return err
}

func checkManagedBy(s string, bad func(string, ...any)) {
	if len(s) > MaxManagedBy || strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' }) {
		bad("managed_by (%d bytes) must be at most %d printable ASCII characters without spaces, such as "+
			"workloadidentity/main/web", len(s), MaxManagedBy)
	}
}

// checkIDTemplate fills every placeholder with a sample segment. A template that fails with it fails for every
// workload.
func checkIDTemplate(td spiffeid.TrustDomain, s string) error {
	t, err := ParseTemplate(s)
	if err != nil {
		return err
	}
	if _, err := t.ExpandID(td, sample(t)); err != nil {
		return err
	}
	return t.checkSegments()
}

// checkSegments refuses two Kubernetes names that run into each other: {k8s:ns}-{k8s:sa} is a-b-c both for b-c in a and
// for c in a-b, so a user who can choose one name could have the other workload's ID. A Kubernetes name has letters,
// digits, '-' and '.', so '_' keeps two apart, as '/' does.
func (t Template) checkSegments() error {
	open := "" // the last k8s placeholder, until a separator follows it
	for _, p := range t.parts {
		switch {
		case strings.ContainsAny(p.literal, "/_"):
			open = ""
		case !strings.HasPrefix(p.name, "k8s:"):
		case open != "":
			return fmt.Errorf("%w: template %q could give different workloads the same ID, because {%s} and {%s} are "+
				"in one path segment. Put '/' or '_' between them",
				ErrInvalid, t, open, p.name)
		default:
			open = p.name
		}
	}
	return nil
}

func sample(t Template) []Selector {
	var sel []Selector
	for _, n := range t.Names() {
		sel = append(sel, Selector(n+":x"))
	}
	return SortSelectors(sel)
}

// This and the other regexps do not check lengths, because counted repetitions make a regexp large and agents link this
// package.
var dnsName = regexp.MustCompile(`^(\*\.)?([a-z0-9]([-a-z0-9]*[a-z0-9])?\.)*[a-z0-9]([-a-z0-9]*[a-z0-9])?$`)

func isDNSName(s string) bool {
	if len(s) > 253 || !dnsName.MatchString(s) {
		return false
	}
	for label := range strings.SplitSeq(s, ".") {
		if len(label) > 63 {
			return false
		}
	}
	return true
}

// ParseDNSName accepts a lower-case DNS name of at most 253 bytes, with at the most one leading wildcard label.
func ParseDNSName(s string) error {
	if isDNSName(s) {
		return nil
	}
	return fmt.Errorf("%w: DNS name %.300q: %s", ErrInvalid, s, whyNoDNSName(s))
}

func whyNoDNSName(s string) string {
	if len(s) > 253 {
		return fmt.Sprintf("the name is too long (%d characters, the limit is 253)", len(s))
	}
	for i, label := range strings.Split(s, ".") {
		switch {
		case len(label) > 63:
			return fmt.Sprintf("label %d is too long (%d characters, the limit is 63)", i+1, len(label))
		case label == "" && s != "":
			return "the name begins or ends with a dot, or has two dots in a row. Use a name such as web.prod.svc"
		case strings.Trim(label, "-") != label:
			return "a label begins or ends with a hyphen. Use a name such as web.prod.svc"
		case strings.Contains(label, "*") && (i > 0 || label != "*"):
			return "a wildcard (*) must be the whole first label, as in *.prod.svc"
		}
	}
	return "the name must consist of lower-case letters, digits, hyphens and dots, such as web.prod.svc"
}

func checkDNSTemplate(s string) error {
	t, err := ParseTemplate(s)
	if err != nil {
		return err
	}
	name, err := t.Expand(sample(t))
	if err != nil {
		return err
	}
	return ParseDNSName(name)
}

var kubeName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$`)

func isKubeName(s string) bool { return len(s) <= 63 && kubeName.MatchString(s) }

// maxIssuers limits the issuers of one kube cluster. A cluster has two while it changes its issuer.
const maxIssuers = 8

// CheckKubeCluster reports every fault of a kube cluster's registration, joined.
func CheckKubeCluster(td spiffeid.TrustDomain, k *KubeCluster) error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	if !isKubeName(k.Name) {
		bad("Kubernetes cluster name %q must be at most 63 lower-case letters, digits, hyphens and dots, with a "+
			"letter or digit at each end", k.Name)
	}
	if k.Issuer == "" {
		bad("Kubernetes cluster %q has no issuer. Specify the iss claim of its service account tokens. To find it, "+
			"run: `kubectl get --raw /.well-known/openid-configuration`", k.Name)
	}
	if len(k.OtherIssuers) >= maxIssuers {
		bad("Kubernetes cluster %q has too many issuers (%d, the limit is %d)",
			k.Name, len(k.OtherIssuers)+1, maxIssuers)
	}
	for i, issuer := range k.OtherIssuers {
		if issuer == "" || slices.Contains(k.Issuers()[:i+1], issuer) {
			bad("Kubernetes cluster %q has an empty or duplicate issuer %q", k.Name, issuer)
		}
	}
	if k.Audience == "" {
		bad("Kubernetes cluster %q has no audience", k.Name)
	}
	if len(k.JWKS) > 0 && k.JWKSURL != "" {
		bad("Kubernetes cluster %q has both a JWKS and a JWKS URL. Specify only one of them", k.Name)
	}
	if k.JWKSURL != "" && !strings.HasPrefix(k.JWKSURL, "https://") {
		bad("Kubernetes cluster %q: JWKS URL %q must use https", k.Name, RedactURL(k.JWKSURL))
	}
	if k.Kubeconfig != "" && k.Kubeconfig != "in-cluster" && !k.Joined() && !strings.HasPrefix(k.Kubeconfig, "/") {
		bad("Kubernetes cluster %q: kubeconfig %q must be in-cluster, or an absolute path on each member",
			k.Name, RedactURL(k.Kubeconfig))
	}
	if k.TokenReview && k.Kubeconfig == "" {
		bad("Kubernetes cluster %q: TokenReview needs a kubeconfig (a path on each member, or in-cluster)", k.Name)
	}
	if len(k.JWKS) == 0 && k.JWKSURL == "" && !k.TokenReview && !k.Joined() {
		bad("there is no way to verify the tokens of Kubernetes cluster %q. Specify a JWKS, a JWKS URL, or a "+
			"kubeconfig for TokenReview",
			k.Name)
	}
	checkJoined(k, bad)
	checkManagedBy(k.ManagedBy, bad)
	for _, a := range k.AgentAccounts {
		ns, sa, ok := strings.Cut(a, "/")
		if !ok || ns == "" || sa == "" || strings.Contains(sa, "/") {
			bad("the agents' service account %q must have the form namespace/serviceaccount", a)
		}
	}
	if k.DefaultID != "" {
		if !strings.HasPrefix(k.DefaultID, "/") {
			bad("the default ID %q (the SPIFFE ID for pods without an entry) must be a path template, such as %s",
				k.DefaultID, DefaultKubeID)
		} else if strings.Contains(k.DefaultID, "{idp:") {
			bad("the default ID %q (the SPIFFE ID for pods without an entry) cannot use {idp:...} placeholders, "+
				"which need an external identity provider's token",
				k.DefaultID)
		} else {
			errs = append(errs, checkIDTemplate(td, td.IDString()+k.DefaultID))
		}
	}
	return errors.Join(errs...)
}
