package check

import (
	"slices"
	"strings"

	"countersign.io/countersign/internal/cause"
)

// Problem is a finding together with the other findings that have the same cause.
type Problem struct {
	Finding // Where lists all members that have this very finding
	Effects []Finding
}

// Explains reports whether the problem's text makes that of an effect redundant. Effects in different places whose
// origin is missing may have separate causes, as when two members have each lost contact with a working leader.
func (p Problem) Explains(effect Finding) bool {
	return effect.Check != p.Check && (p.kind == cause.Origin || effect.Where == p.Where)
}

// Problems groups the findings by their cause, for people. Call it after SortAndFilter. The findings themselves stay
// as they are, because scripts select them by check and place.
func (r *Report) Problems() (problems []Problem) {
	all := mergeMembers(r.Findings)
	effects := map[int][]Finding{}
	var heads []int
	for i, f := range all {
		if head := headOf(all, i); head == i {
			heads = append(heads, i)
		} else {
			effects[head] = append(effects[head], f)
		}
	}
	for _, i := range heads {
		problems = append(problems, Problem{all[i], effects[i]})
	}
	return problems
}

// headOf returns the index of the finding under which all[i] is shown. For an effect, that is its origin, or else the
// first effect of the same cause. A finding never goes under a less severe one, so grouping cannot change the verdict.
func headOf(all []Finding, i int) int {
	f := all[i]
	if f.kind != cause.Effect {
		return i
	}
	for _, kind := range []string{cause.Origin, cause.Effect} {
		for j, other := range all {
			if other.kind == kind && other.key == f.key && rank[other.Severity] <= rank[f.Severity] {
				return j
			}
		}
	}
	return i
}

// mergeMembers joins the findings that differ only in the member that they are about.
func mergeMembers(all []Finding) (merged []Finding) {
	const member = "member "
	for _, f := range all {
		i := slices.IndexFunc(merged, func(other Finding) bool {
			aboutMembers := strings.HasPrefix(f.Where, member) && strings.HasPrefix(other.Where, member)
			other.Where = f.Where
			return aboutMembers && other == f
		})
		if i < 0 {
			merged = append(merged, f)
		} else {
			merged[i].Where += ", " + f.Where
		}
	}
	return merged
}
