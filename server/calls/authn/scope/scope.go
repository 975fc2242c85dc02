// Package scope decides what lies within an identity.Scope. It is pure.
//
// The rule is about effects. A scoped admin decides who may use the scope's services and secrets. From a workload that
// lacks the scope's selectors it can only take the scope's IDs, and it obtains no ID, name or secret outside the scope.
// change.go judges what it may change or obtain, and see.go what it may read. Whatever they do not know is outside.
package scope

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
)

// maxItems bounds each list of a scope.
const maxItems = 64

// Set holds the scopes in which a caller has the role that a call needs. The empty Set holds nothing.
type Set []*identity.Scope

// String names the scopes, as in "scope shop".
func (set Set) String() string {
	names := make([]string, len(set))
	for i, s := range set {
		names[i] = s.Name
	}
	if len(names) == 1 {
		return "scope " + names[0]
	}
	return "the scopes " + strings.Join(names, ", ")
}

// Stands reports whether a role that began at a revision is for this scope, and not for an earlier one of its name.
func Stands(s *identity.Scope, roleSince uint64) bool { return s != nil && s.Since <= roleSince }

var validName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$`)

// Normalize returns a scope in its stored form, without the fields that the store sets. It reports every fault, joined.
func Normalize(td spiffeid.TrustDomain, in identity.Scope) (identity.Scope, error) {
	errs := []error{identity.CheckManagedBy(in.ManagedBy)}
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{identity.ErrInvalid}, args...)...))
	}
	if n := max(len(in.IDs), len(in.Selectors), len(in.Secrets), len(in.DNSNames)); n > maxItems {
		return in, fmt.Errorf("%w: one of the scope's lists has too many items (%d, the limit for each is %d). Check "+
			"its SPIFFE IDs, selectors, secrets and DNS names", identity.ErrInvalid, n, maxItems)
	}
	if len(in.Name) > 63 || !validName.MatchString(in.Name) {
		bad("scope name %.100q must have at most 63 lower-case letters, digits, hyphens and dots, and must start and "+
			"end with a letter or digit", in.Name)
	}
	if len(in.IDs)+len(in.Secrets) == 0 {
		bad("the scope is empty. Give it SPIFFE IDs (--id) or secrets (--secrets)")
	} else if len(in.IDs) == 0 && len(in.Selectors)+len(in.DNSNames) > 0 {
		bad("a scope with selectors or DNS names also needs SPIFFE IDs. Add --id")
	}
	s := identity.Scope{
		Name: in.Name, ManagedBy: in.ManagedBy, Secrets: sorted(in.Secrets), DNSNames: sorted(in.DNSNames),
	}
	for _, raw := range in.IDs {
		p, err := parseIDs(td, string(raw))
		errs, s.IDs = append(errs, err), append(s.IDs, p)
	}
	s.IDs = sorted(s.IDs)
	alternatives := in.Alternatives()
	if !slices.Equal(join(alternatives), in.Selectors) {
		bad("one of the scope's alternatives is empty. Put the word %q only between two selectors", identity.Or)
	}
	for i := range alternatives {
		alternatives[i] = sorted(alternatives[i])
		errs = append(errs, checkSelectors(alternatives[i]))
	}
	slices.SortFunc(alternatives, slices.Compare)
	s.Selectors = join(slices.CompactFunc(alternatives, slices.Equal))
	for _, prefix := range s.Secrets {
		if errs = append(errs, secret.CheckPrefix(prefix)); prefix == secret.Root {
			bad("a team's scope cannot include all secrets. Use a prefix, such as %s/", s.Name)
		}
	}
	for _, name := range s.DNSNames {
		errs = append(errs, identity.ParseDNSName(name))
	}
	return s, errors.Join(errs...)
}

func sorted[T ~string](list []T) []T { return slices.Compact(slices.Sorted(slices.Values(list))) }

// join undoes Scope.Alternatives.
func join(alternatives [][]identity.Selector) (all []identity.Selector) {
	for i, sel := range alternatives {
		if i > 0 {
			all = append(all, identity.Or)
		}
		all = append(all, sel...)
	}
	return all
}

// parseIDs keeps the IDs of members, agents and people out of every scope.
func parseIDs(td spiffeid.TrustDomain, raw string) (identity.Pattern, error) {
	p, err := identity.ParsePattern(raw)
	if err != nil {
		return "", fmt.Errorf("%w: the scope's ID %v", identity.ErrInvalid, err)
	}
	base := strings.TrimSuffix(string(p), "/*")
	if base == td.IDString() {
		return "", fmt.Errorf("%w: a scope cannot include the whole trust domain. Use a path, such as %s/ns/shop/*",
			identity.ErrInvalid, base)
	}
	_, err = identity.ParseWorkloadID(td, base)
	return p, err
}

func checkSelectors(sel []identity.Selector) error {
	for i, s := range sel {
		if _, err := identity.ParseSelector(string(s)); err != nil {
			return err
		}
		single := slices.Contains([]string{"k8s:cluster", "k8s:ns", "k8s:sa", "agent:id"}, s.Name())
		if single && i > 0 && sel[i-1].Name() == s.Name() {
			return fmt.Errorf("%w: no workload can have both %s and %s. To make them alternatives, put the word %q "+
				"between them", identity.ErrInvalid, prose.Escape(sel[i-1]), prose.Escape(s), identity.Or)
		}
	}
	if !slices.ContainsFunc(sel, identity.Selector.Proven) {
		return fmt.Errorf("%w: the selectors %s would match processes on every node. Add an agent selector, "+
			"such as agent:label:team:shop", identity.ErrInvalid, list(sel))
	}
	return nil
}

// hasID reports whether the scope has an ID, or all IDs of a pattern.
func hasID(s *identity.Scope, id string) bool {
	return slices.ContainsFunc(s.IDs, func(p identity.Pattern) bool { return p.Matches(id) })
}

// hasSecret reports whether the scope has a secret, or all secrets of a folder.
func hasSecret(s *identity.Scope, name string) bool {
	return slices.ContainsFunc(s.Secrets, func(prefix string) bool { return secret.Covers(prefix, name) })
}

// hasWorkloads reports whether every workload with the selectors is the scope's. Parts of two alternatives never
// add up.
func hasWorkloads(s *identity.Scope, sel []identity.Selector) bool {
	return slices.ContainsFunc(s.Alternatives(), func(own []identity.Selector) bool { return subset(own, sel) })
}

// fill replaces each placeholder of a template with its value if the selectors fix that, and otherwise with unknown.
func fill(template string, sel []identity.Selector) (filled string, ok bool) {
	if !strings.ContainsAny(template, "{}"+unknown) {
		return template, true
	}
	t, err := identity.ParseTemplate(template)
	if err != nil || strings.Contains(template, unknown) {
		return "", false
	}
	filled, _ = t.Fill(sel, unknown)
	return filled, true
}

// unknown stands for any text without a slash. No ID, name or pattern has it, so a prefix or suffix that fits a filled
// template fits whatever the template can become.
const unknown = "\x00"

// givesOwnIDs reports whether the scope has every ID that a template can give to a workload with the selectors.
func givesOwnIDs(s *identity.Scope, template string, sel []identity.Selector) bool {
	id, ok := fill(template, sel)
	return ok && hasID(s, id)
}

// givesOwnNames is givesOwnIDs for a DNS name or a common name.
func givesOwnNames(s *identity.Scope, template string, sel []identity.Selector) bool {
	name, ok := fill(template, sel)
	return ok && identity.ParseDNSName(strings.ReplaceAll(name, unknown, "x")) == nil &&
		slices.ContainsFunc(s.DNSNames, func(own string) bool {
			suffix, below := strings.CutPrefix(own, "*")
			return own == name || below && strings.HasSuffix(name, suffix)
		})
}

// Overlap names something that two scopes share, or returns "".
func Overlap(a, b *identity.Scope) string {
	for _, pair := range [][2]*identity.Scope{{a, b}, {b, a}} {
		outer, inner := pair[0], pair[1]
		if i := slices.IndexFunc(inner.IDs, func(p identity.Pattern) bool { return hasID(outer, string(p)) }); i >= 0 {
			return "the IDs " + string(inner.IDs[i])
		}
		if i := slices.IndexFunc(inner.Secrets, func(name string) bool { return hasSecret(outer, name) }); i >= 0 {
			return "the secrets " + inner.Secrets[i]
		}
		for _, sel := range inner.Alternatives() {
			if hasWorkloads(outer, sel) {
				return "the workloads with " + list(sel)
			}
		}
		for _, name := range inner.DNSNames {
			if len(outer.DNSNames) > 0 && givesOwnNames(outer, name, nil) {
				return "the DNS names " + name
			}
		}
	}
	return ""
}

func list[T ~string](items []T) string {
	if len(items) == 0 {
		return "none"
	}
	words := make([]string, len(items))
	for i, item := range items {
		words[i] = prose.Escape(item)
	}
	return strings.Join(words, " ")
}
