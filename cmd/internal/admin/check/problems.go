package check

import (
	"cmp"

	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Problem is a finding together with the other findings that have the same cause.
type Problem struct {
	Finding // Where lists all members that have this very finding
	Effects []Finding
}

// Explains reports whether the problem's text makes that of an effect redundant. Effects in different places whose
// origin is missing may have separate causes, as when two members have each lost contact with a working leader.
func (p Problem) Explains(effect Finding) bool {
	return effect.Check != p.Check && (p.kind == finding.Origin || effect.Where == p.Where)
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
	if f.kind != finding.Effect {
		return i
	}
	for _, kind := range []string{finding.Origin, finding.Effect} {
		for j, other := range all {
			if other.kind == kind && other.key == f.key && rank[other.Severity] <= rank[f.Severity] {
				return j
			}
		}
	}
	return i
}

// mergeMembers words the findings' places for people, and joins the findings that differ only in their member.
func mergeMembers(all []Finding) (merged []Finding) {
	index := map[Finding]int{} // by the finding without its member
	for _, f := range all {
		f.Where = f.placeForPeople()
		if f.Subject.Kind != place.KindMember {
			merged = append(merged, f)
			continue
		}
		member, shared := "member "+f.Subject.Key, f
		shared.Subject.Key = ""
		if f.Where == member {
			shared.Where = ""
		} else { // one of the member's files
			f.Where += " on " + member
		}
		if i, ok := index[shared]; ok {
			merged[i].Where += ", " + member
			continue
		}
		index[shared] = len(merged)
		merged = append(merged, f)
	}
	return merged
}

// placeForPeople calls an agent by its name if it has one of its own, because its ID may be random.
func (f Finding) placeForPeople() string {
	if f.Subject.Kind == place.KindAgent && f.Subject.Name != "" {
		return "agent " + f.Subject.Name
	}
	return cmp.Or(f.label, f.Where)
}
