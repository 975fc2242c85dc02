package simulate

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/server/change/manifest"
)

// Report is the answer of intention simulate.
type Report struct {
	Added    int `json:"rules_added"`
	Replaced int `json:"rules_replaced"`
	Deleted  int `json:"rules_deleted"`
	Result
	Gaps []string `json:"gaps"`
}

// StepsOfDiff returns the changes of intentions in a member's diff of the records, and counts its other changes. The
// member has paired the records with the stored ones, so the steps are those that apply would make. Unlisted intentions
// count as deleted.
func StepsOfDiff(td spiffeid.TrustDomain, current []*identity.Intention, records []manifest.Record,
	diff *adminv1.ApplyResponse) (steps []rulefile.Step, others int, _ error) {
	kind := manifest.KindOf((*identity.Intention)(nil)).Name
	stored, written := map[string]*identity.Intention{}, map[string]*identity.Intention{}
	for _, r := range current {
		stored[r.ID] = r
	}
	for _, r := range records {
		if rule, ok := r.Value.(*identity.Intention); ok {
			written[manifest.ShortPlace(r.Place)] = rule
		}
	}

	for _, c := range diff.Changes {
		if c.Kind != kind {
			others++
			continue
		}
		step := rulefile.Step{Old: stored[c.Key], Place: c.Place}
		if (step.Old == nil) != (c.Change == "create") {
			return nil, 0, errChangedMeanwhile
		}
		if c.Change != "delete" {
			next, err := identity.NormalizeIntention(td, *cmp.Or(written[c.Place], &identity.Intention{}))
			if err != nil {
				return nil, 0, fmt.Errorf("%s: %w", c.Place, err)
			}
			next.ID, step.New = c.Key, &next
		}
		steps = append(steps, step)
	}
	for _, u := range diff.Unlisted {
		if u.Kind == kind && stored[u.Key] != nil {
			steps = append(steps, rulefile.Step{Old: stored[u.Key]})
		}
	}
	return steps, others, nil
}

var errChangedMeanwhile = fmt.Errorf("%w: the intentions were changed during the simulation. Try again",
	identity.ErrUnavailable)

// Plan simulates the steps of a rule file. gaps say what the recorded traffic lacks.
func Plan(ctx context.Context, current []*identity.Intention, steps []rulefile.Step, traffic []identity.Traffic,
	needs []callers.Need, gaps []string) (r Report, err error) {
	change := Change{Current: current}
	for _, s := range steps {
		if s.Old != nil {
			change.Removed = append(change.Removed, s.Old)
		}
		if s.New != nil {
			s.New.ID = cmp.Or(s.New.ID, s.Place)
			change.Added = append(change.Added, s.New)
		}
	}
	r.Added, r.Deleted = len(steps)-len(change.Removed), len(steps)-len(change.Added)
	r.Replaced = len(steps) - r.Added - r.Deleted
	r.Gaps = append(gaps,
		"the last two minutes, traffic that agents have not reported yet, the records of removed members, and calls "+
			"that did not go through a proxy",
		"requests and streams that began before --since (also connections, if --since is less than 1h)")
	if slices.ContainsFunc(traffic, func(t identity.Traffic) bool { return t.Peer != "" }) {
		r.Gaps = append(r.Gaps, "plaintext callers outside the mesh and connections to addresses without a Service "+
			"count as unchanged, because intentions do not apply to them (see \"countersign mesh status\")")
	}
	if len(traffic) == 0 {
		r.Gaps = append(r.Gaps, "no traffic was recorded in this period, so this result says nothing about the file")
	}
	if slices.ContainsFunc(change.Added, func(r *identity.Intention) bool { return r.Shadow }) {
		r.Gaps = append(r.Gaps, "the file's shadow intentions are not enforced. To see their effect, remove the "+
			"field \"shadow\"")
	}
	if slices.ContainsFunc(change.Added, func(r *identity.Intention) bool { return !r.ExpiresAt.IsZero() }) {
		r.Gaps = append(r.Gaps, "the expiry of the file's intentions. To see its effect, simulate deleting them")
	}
	r.Result, err = Run(ctx, change, traffic, needs, time.Now())
	return r, err
}
