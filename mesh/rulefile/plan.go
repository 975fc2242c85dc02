package rulefile

import (
	"cmp"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/yamlfile"
	"countersign.io/countersign/mesh/intention"
)

// Step is one change: a creation (Old is nil), a replacement, or a deletion (New is nil).
type Step struct {
	Old   *identity.Intention
	New   *identity.Intention // with Old's revision; a created rule may have no ID
	Place string              // in the file; empty for a rule that is deleted because the file lacks it
}

// content is equal for rules that the store takes for duplicates.
func content(r *identity.Intention) string {
	return fmt.Sprintf("%s %s %s %v %#v %t %s", r.From, r.To, r.Action, r.Ports, r.HTTP, r.Shadow, r.ManagedBy)
}

// planner matches a file's rules with the current ones.
type planner struct {
	now        time.Time
	replaceAll bool
	byID       map[string]*identity.Intention
	byContent  map[string]*identity.Intention // the live rules that the file does not replace by ID
	named      map[string]string              // the place where the file mentions an ID
	said       map[string]string              // the place where the file has some content
	steps      []Step
	yamlfile.Faults
}

// Plan returns the steps that lead from the current rules to what the file asks for, deletions first. A rule replaces
// the one with its ID, and is otherwise added unless it exists. With replaceAll, all rules that the file lacks are
// deleted. After the steps, the same file gives no more steps. The error wraps identity.ErrInvalid.
func (f *File) Plan(current []*identity.Intention, replaceAll bool,
	now time.Time) (steps []Step, warnings []string, _ error) {
	p := &planner{
		now: now, replaceAll: replaceAll, named: map[string]string{}, said: map[string]string{},
		byID: map[string]*identity.Intention{}, byContent: map[string]*identity.Intention{},
	}
	for _, r := range f.Rules {
		p.claim(r.ID, r.Place)
	}
	for _, r := range current {
		if p.byID[r.ID] = r; p.named[r.ID] == "" && !r.Expired(now) {
			p.byContent[content(r)] = r
		}
	}
	for _, r := range f.Delete {
		if p.claim(r.ID, r.Place); p.byID[r.ID] == nil {
			warnings = append(warnings, fmt.Sprintf("%s: there is no intention %.80q to delete", r.Place, r.ID))
		} else {
			p.steps = append(p.steps, Step{Old: p.byID[r.ID], Place: r.Place})
		}
	}
	for _, r := range f.Rules {
		p.put(r)
	}
	for _, r := range current {
		if replaceAll && p.named[r.ID] == "" {
			p.steps = append(p.steps, Step{Old: r})
		}
	}
	if !replaceAll { // which is only simulated
		warnings = append(warnings, p.leftBehind(current)...)
	}
	return p.steps, warnings, p.Err()
}

// leftBehind finds the stored rules that a new rule without an ID was probably meant to replace: they have its names,
// action and manager, and the file does not mention them. The member reports those that cover the new rule.
func (p *planner) leftBehind(current []*identity.Intention) (warnings []string) {
	key := func(r *identity.Intention) string { return fmt.Sprint(r.From, r.To, r.Action, r.Shadow, r.ManagedBy) }
	unnamed := map[string]*identity.Intention{}
	for _, r := range current {
		if p.named[r.ID] == "" && !r.Expired(p.now) {
			unnamed[key(r)] = r
		}
	}
	for _, s := range p.steps {
		if s.Old != nil || s.New.ID != "" {
			continue
		}
		old := unnamed[key(s.New)]
		if old == nil || intention.Covers(s.New, old) || old.Action == identity.Allow && intention.Covers(old, s.New) {
			continue
		}
		warnings = append(warnings, fmt.Sprintf("%s: intention %s has the same source and destination, and is kept. "+
			"To replace it, add its id to this intention", s.Place, old.ID))
	}
	return warnings
}

func (p *planner) claim(id, place string) {
	if other := p.named[id]; other != "" && id != "" {
		p.Add(place, "%s also refers to intention %.80s. Remove one of the two", other, id)
	}
	p.named[id] = place
}

func (p *planner) put(r Rule) {
	old := p.byID[r.ID]
	if old != nil {
		r.ManagedBy = cmp.Or(r.ManagedBy, old.ManagedBy)
	}
	key := content(&r.Intention)
	if other := p.said[key]; !r.Expired(p.now) {
		if p.said[key] = r.Place; other != "" {
			p.Add(r.Place, "%s defines the same intention. Remove one of the two", other)
			return
		}
	}
	twin := p.byContent[key]
	if old == nil && twin != nil {
		old, r.ID, r.Note = twin, twin.ID, cmp.Or(r.Note, twin.Note)
		p.claim(r.ID, r.Place)
	}
	switch {
	case old != nil && content(old) == key && old.Note == r.Note && old.ExpiresAt.Equal(r.ExpiresAt):
	case r.Expired(p.now):
		p.Add(r.Place, "the intention expired at %s. Remove it, or give it a later expiry",
			r.ExpiresAt.Format(time.RFC3339))
	case old == nil && r.ID != "" && r.Revision != 0 && !p.replaceAll:
		p.Add(r.Place, "intention %s was deleted since the file was written, or belongs to another cluster. Remove "+
			"it from the file, or remove its revision to create it", r.ID)
	case old == nil:
		r.CreatedAt, r.Revision = p.now, 0
		p.steps = append(p.steps, Step{New: &r.Intention, Place: r.Place})
	case twin != nil && !p.replaceAll:
		p.Add(r.Place, "this duplicates the existing intention %s. To change that intention's note or expiry, give "+
			"its id", twin.ID)
	case r.Revision != 0 && r.Revision != old.Revision && !p.replaceAll:
		p.Add(r.Place, "intention %s is at revision %d, not %d, so it was changed since the file was written. List "+
			"it again, or remove the revision to overwrite it", r.ID, old.Revision, r.Revision)
	case old.ManagedBy != "" && r.ManagedBy != old.ManagedBy:
		p.Add(r.Place, "intention %s is managed by %s, and its manager cannot be changed. Create a separate "+
			"intention instead", r.ID, old.ManagedBy)
	default:
		r.CreatedAt, r.Revision = old.CreatedAt, old.Revision
		p.steps = append(p.steps, Step{Old: old, New: &r.Intention, Place: r.Place})
	}
}
