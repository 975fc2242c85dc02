package controller

import (
	"context"
	"slices"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/config/importer/spire"
	"countersign.io/countersign/identity"
)

// A new ID in one of SPIRE's resources creates entries and deletes others, so the members would never compare the two
// IDs, and its workloads could escape the denies for the old one. So the controller first asks for a preview of the
// same change as an update. If that is refused, the old entries become tombstones, as those of a WorkloadIdentity do.

// declaration is what a resource says besides its entries.
type declaration struct {
	id       string   // its spiffeID or spiffeIDTemplate
	accepted []string // the names in its annotation
}

// holdNewIDs withdraws the entries of the owners whose new ID is refused. It returns each refusal, or nil for an owner
// whose refusal must be remembered although it has no pod at present. Their entries must be left as they are.
func (r *spireResources) holdNewIDs(ctx context.Context, owners []string, want []*identity.Entry,
	declared map[string]declaration) (held map[string]error, _ error) {
	byOwner := map[string][]*identity.Entry{}
	for _, e := range want {
		byOwner[e.ManagedBy] = append(byOwner[e.ManagedBy], e)
	}

	held = map[string]error{}
	for _, owner := range owners {
		d, exists := declared[owner]
		have, wanted := slices.DeleteFunc(slices.Clone(r.entries.of(owner)), isPlaceholder), byOwner[owner]
		if len(wanted) == 0 {
			delete(r.allowedIDs, owner)
			if exists && len(have) > 0 && !slices.ContainsFunc(have, isLive) {
				held[owner] = nil
			}
			continue
		}
		if r.allowedIDs[owner] == d.id { // a pod may still get another ID, but only by its own labels or annotations
			continue
		}

		ctx := accepting(ctx, d.accepted)
		switch err := r.tryNewIDs(ctx, have, wanted); {
		case err == nil:
			r.allowedIDs[owner] = d.id
		case !isSideEffect(err):
			return nil, err
		default:
			held[owner] = err
			delete(r.allowedIDs, owner)
			if err := r.withdraw(ctx, have, entriesToWire(wanted)); err != nil {
				return nil, err
			}
		}
	}
	return held, nil
}

// placeholderHint marks a withdrawn entry that only keeps the default ID from pods. Unlike a tombstone, it is not
// compared with a new ID.
const placeholderHint = "refused"

func isPlaceholder(e *identity.Entry) bool { return !isLive(e) && e.Hint == placeholderHint }

// tryNewIDs returns the members' refusal if one of the stored entries has successors, and none of them is allowed.
func (r *spireResources) tryNewIDs(ctx context.Context, have, want []*identity.Entry) error {
	wantedIDs := map[string]bool{}
	for _, e := range want {
		wantedIDs[e.SPIFFEID] = true
	}

	verdicts := map[[2]string]error{} // by old and new ID, which many pods share
	for _, old := range have {
		if wantedIDs[old.SPIFFEID] {
			continue
		}

		var refusal error
		for _, e := range successors(old, want) {
			ids := [2]string{old.SPIFFEID, e.SPIFFEID}
			if _, known := verdicts[ids]; !known {
				update := api.EntryToWire(e)
				update.Id = old.ID
				verdicts[ids] = r.try(ctx, update)
			}
			if refusal = verdicts[ids]; !isSideEffect(refusal) {
				break
			}
		}
		if refusal != nil {
			return refusal
		}
	}
	return nil
}

// successors returns the wanted entries that may give another ID to the workloads of a stored one.
func successors(old *identity.Entry, want []*identity.Entry) (found []*identity.Entry) {
	selectors := podSelectors(old)
	for _, e := range want {
		if spire.Disjoint(selectors, e.Selectors) {
			continue
		}
		// An entry for a namespace has placeholders where those for its single pods have values.
		if isForOnePod(selectors) != isForOnePod(e.Selectors) && overlap(old.SPIFFEID, e.SPIFFEID) {
			return nil
		}
		found = append(found, e)
	}

	if len(found) == 0 && !isLive(old) { // a restart of the refused pods must not end the refusal
		return want
	}
	return found
}

func isForOnePod(selectors []identity.Selector) bool {
	return slices.ContainsFunc(selectors, func(s identity.Selector) bool { return s.Name() == "k8s:pod-uid" })
}

func entriesToWire(entries []*identity.Entry) (out []*adminv1.Entry) {
	for _, e := range entries {
		out = append(out, api.EntryToWire(e))
	}
	return out
}
