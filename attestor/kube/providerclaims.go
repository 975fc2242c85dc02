package kube

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"github.com/go-jose/go-jose/v4/json"

	"countersign.io/countersign/identity"
)

// claimRules say which claims of a provider's tokens become selectors, and which values they must have.
type claimRules struct {
	require map[string][]string // the accepted values, by claim
	only    map[string]bool     // nil: all claims
}

func newClaimRules(p *identity.Provider) claimRules {
	r := claimRules{require: map[string][]string{}}
	for _, condition := range p.Require {
		claim, value, _ := strings.Cut(condition, "=")
		r.require[claim] = append(r.require[claim], value)
	}
	if len(p.Claims) > 0 {
		r.only = map[string]bool{"sub": true}
		for _, claim := range slices.AppendSeq(slices.Clone(p.Claims), maps.Keys(r.require)) {
			r.only[claim] = true
		}
	}
	return r
}

// values checks the conditions and returns the values of each claim. The error names no accepted value, so the token's
// holder may see it.
func (r claimRules) values(claims map[string]any) (map[string][]string, error) {
	values := map[string][]string{}
	r.collect(values, "", claims)
	for _, claim := range slices.Sorted(maps.Keys(r.require)) {
		have := values[claim]
		if len(have) == 0 {
			return nil, fmt.Errorf("the token lacks the required claim %s", claim)
		}
		if !slices.ContainsFunc(have, func(v string) bool { return slices.Contains(r.require[claim], v) }) {
			return nil, fmt.Errorf("the token's claim %s is %s, which is not an allowed value for this provider (set "+
				"with --require)",
				claim, short(strings.Join(have, " ")))
		}
	}
	return values, nil
}

// selectorsOfClaims never alters a value, because two different ones could then become the same.
func selectorsOfClaims(values map[string][]string) ([]identity.Selector, error) {
	const advice = "To use only the claims that entries need, register the provider with --claim"
	sel := make([]identity.Selector, 0, len(values)+2)
	for claim, all := range values {
		for _, v := range all {
			s := identity.SelectorClaim + ":" + claim + ":" + v
			switch {
			case hasUnfit(v):
				return nil, fmt.Errorf("the token's claim %s has control characters or is not UTF-8. %s",
					short(claim), advice)
			case len(s) > identity.MaxSelectorBytes:
				return nil, fmt.Errorf("the token's claim %s is too long for a selector (the limit is %d bytes). %s",
					short(claim), identity.MaxSelectorBytes, advice)
			case len(sel) == identity.MaxClaimValues:
				return nil, fmt.Errorf("the token's claims have more than %d values. %s",
					identity.MaxClaimValues, advice)
			}
			sel = append(sel, identity.Selector(s))
		}
	}
	return sel, nil
}

// hasUnfit also finds the replacement character, which the decoder puts in place of anything that is not Unicode.
func hasUnfit(s string) bool {
	return strings.ContainsFunc(s, func(c rune) bool { return unicode.IsControl(c) || c == unicode.ReplacementChar })
}

// collect adds the values of an object's claims. A list gives one value for each element. Objects within a list give
// none, because an entry could then match the fields of different elements as if they belonged together.
func (r claimRules) collect(values map[string][]string, prefix string, object map[string]any) {
	for key, value := range object {
		name := prefix + identity.EscapeClaim(key)
		if key == "" || identity.IsTokenClaim(name) {
			continue
		}
		if nested, ok := value.(map[string]any); ok {
			if len(name) < identity.MaxSelectorBytes { // no selector could name anything deeper
				r.collect(values, name+".", nested)
			}
			continue
		}
		if r.only != nil && !r.only[name] {
			continue
		}
		list, ok := value.([]any)
		if !ok {
			list = []any{value}
		}
		for _, element := range list {
			if text := textOf(element); text != "" {
				values[name] = append(values[name], text)
			}
		}
	}
}

// textOf returns a string, number or boolean as the token spells it, and "" for anything else.
func textOf(value any) string {
	switch v := value.(type) {
	case string:
		return v
	case json.Number:
		return v.String()
	case bool:
		return strconv.FormatBool(v)
	}
	return ""
}
