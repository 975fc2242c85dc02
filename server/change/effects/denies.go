package effects

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/idindex"
	"countersign.io/countersign/store/overlap"
	"countersign.io/countersign/store/txn"
)

// This file finds the denies that workloads would escape by getting another ID. A refusal rests on that search, so a
// search that stops at its limit counts as having found one.
//
// Most records allow, and they could use up the limit in a large cluster. A search that does so is therefore repeated
// in an index of only the denies, which a plan builds at most once.

// denyRules returns the enforced deny intentions that share a source and a destination with the patterns.
func (p *plan) denyRules(from, to identity.Pattern) (_ []*identity.Intention, complete bool) {
	noDeny := func(r *identity.Intention) bool { return !p.enforces(r, identity.Deny) }
	if found, complete := p.rulesOverlapping(from, to); complete {
		return slices.DeleteFunc(found, noDeny), true
	}

	if p.denyingRules == nil {
		p.denyingRules = overlap.New[*identity.Intention]()
		all, _ := p.view.IntentionsOverlapping(anybody, anybody, math.MaxInt)
		for i, r := range slices.DeleteFunc(all, noDeny) {
			p.denyingRules.Put(overlap.Key{A: string(r.From), B: string(r.To), ID: strconv.Itoa(i)}, r)
		}
	}
	return p.denyingRules.Find(string(from), string(to), maxCompared)
}

// hasDenyRules reports whether any deny intention is enforced. It searches once, because each changed entry may ask.
func (p *plan) hasDenyRules() bool {
	if p.anyDenyRule == nil {
		denies, _ := p.denyRules(anybody, anybody)
		p.anyDenyRule = new(len(denies) > 0)
	}
	return *p.anyDenyRule
}

// denyPolicies returns the deny policies that share an ID with the pattern.
func (p *plan) denyPolicies(id identity.Pattern) (_ []*secret.Policy, complete bool) {
	noDeny := func(x *secret.Policy) bool { return !x.Deny }
	if found, complete := p.policiesOverlapping(secret.Root, id); complete {
		return slices.DeleteFunc(found, noDeny), true
	}

	if p.denyingPolicies == nil {
		p.denyingPolicies = overlap.New[*secret.Policy]()
		all, _ := p.view.SecretPoliciesOverlapping(secret.Root, anybody, math.MaxInt)
		for _, x := range slices.DeleteFunc(all, noDeny) {
			p.denyingPolicies.Put(overlap.Key{A: x.Prefix, B: string(x.ID)}, x)
		}
	}
	return p.denyingPolicies.Find(secret.Root, string(id), maxCompared)
}

// ruleFollows reports whether an intention's calls get the same decision under their new names.
func (p *plan) ruleFollows(r *identity.Intention, from, to identity.Pattern) bool {
	moved := *r
	moved.From, moved.To = from, to
	if intention.Covers(r, &moved) {
		return true
	}

	for _, o := range p.view.IntentionsBetween(string(from), string(to), maxCompared) {
		if p.enforces(o, r.Action) && meets(&moved, o) && outlasts(o, &moved) {
			if !p.view.RuleChanged(o) {
				p.restOn(txn.Intention, o.ID, o.Revision)
			}
			return true
		}
	}
	return false
}

func (p *plan) seesRule(r *identity.Intention) bool {
	return p.scopes == nil || p.scopes.SeesRule(string(r.From), string(r.To))
}

func (p *plan) seesPolicy(x *secret.Policy) bool {
	return p.scopes == nil || p.scopes.SeesPolicy(x.Prefix, string(x.ID))
}

// refuseEscapes refuses a change of an entry or of a default ID by which workloads would escape a deny.
//
// A change that gives them another ID, or puts another first, must bring the deny along. Otherwise the next allow would
// open what its author believes to be denied. A change that only takes an ID away must work in an emergency, so it is
// refused only if an ID that remains, or the default ID, is then allowed what was denied.
func (p *plan) refuseEscapes(c view.Change) {
	_, _, ofCluster := view.As[identity.KubeCluster](c)
	shifts, complete := p.shiftsOf(c)
	if !complete {
		p.Refuse(warning.IDChanged, "workloads may escape a deny, because more than %d other entries may match them, "+
			"which are too many to compare", maxCompared)
	}

	// Accepting a name covers all escapes with that name. The refusal explains the first one, and the search goes on so
	// that the caller also sees the denies of the others.
	escaped := map[warning.Name]affectedRecords{}
	var first []escape
	for _, s := range shifts {
		for i, had := range s.before {
			name, remedy := warning.IDChanged, "Deny the same for that ID first"
			switch takes := p.onlyTakesFrom(s); {
			case takes:
				remedy += ". To cut the workloads off at once, use \"countersign revocation create --block\""
			case ofCluster, s.has(s.after, had) && !had.IsDefault():
				name = warning.DefaultIdentity
			case had.IsDefault():
				name = warning.DefaultIDLost
				remedy += ", or keep the default ID by giving their entry --keep-default first (keep_default in a " +
					"file, keepDefaultID in a WorkloadIdentity)"
			}
			denies := escaped[name]
			if denies.full() {
				continue
			}

			isFirst := !denies.any()
			if !s.has(s.after, had) {
				p.findEscapedPolicies(s, had, &denies)
			}
			if i == 0 && s.presentsOther() {
				p.findEscapedRules(s, &denies)
			}
			escaped[name] = denies
			if isFirst && denies.any() {
				first = append(first, escape{name: name, shift: s, had: had, denies: denies.String(), remedy: remedy})
			}
		}
	}
	for _, x := range first {
		p.refuseEscape(x, escaped[x.name])
	}
}

// escape says that the workloads of a shift would escape denies for the IDs of an entry that they had.
type escape struct {
	name           warning.Name
	shift          shift
	had            *identity.Entry
	denies, remedy string
}

// refuseEscape takes the first escape of a name, and the denies of all escapes with that name.
func (p *plan) refuseEscape(x escape, all affectedRecords) {
	s := x.shift
	show := func(e *identity.Entry) string {
		id := string(s.idOf(e))
		if !p.maySee(id) {
			id = "outside your scope"
		}
		if e.IsDefault() {
			return "the default ID " + id
		}
		return "the ID " + id
	}
	w := Warning{Kind: Widens, Name: x.name, Refuses: true, Text: sentence("workloads would use %s in place of %s, "+
		"so these deny intentions and policies would no longer apply to them: %s. %s",
		show(s.after[0]), show(x.had), x.denies, x.remedy)}
	for _, e := range s.after {
		w.Concerns = append(w.Concerns, e.ID)
	}
	p.add(w)

	if all.String() != x.denies {
		w.Text = sentence("the change affects further workloads or IDs. In total, workloads would escape these deny "+
			"intentions and policies: %s", all.String())
		p.add(w)
	}
}

// onlyTakesFrom reports whether the view's changes give the workloads of a shift nothing, or they may not even exist.
func (p *plan) onlyTakesFrom(s shift) bool {
	return s.guessed || !slices.ContainsFunc(s.after, func(e *identity.Entry) bool {
		if e.IsDefault() {
			k, _ := p.view.Before.KubeCluster(identity.KubeClusterOf(s.sel))
			return k != nil && p.defaultEntry(k).SPIFFEID != e.SPIFFEID
		}
		return !slices.ContainsFunc(s.before, func(old *identity.Entry) bool {
			return old.SPIFFEID == e.SPIFFEID && old.KeepDefault == e.KeepDefault
		})
	})
}

// findEscapedPolicies adds the deny policies that stop applying because the workloads lose the ID of an entry.
func (p *plan) findEscapedPolicies(s shift, had *identity.Entry, escaped *affectedRecords) {
	// Each search narrows the workloads down, and other entries may match those that are left.
	escapes := func(s shift, deny *secret.Policy) bool {
		return s.loses(had) && !p.policyFollows(deny, s.idsAfter())
	}
	gains := func(s shift, deny *secret.Policy) bool {
		return slices.ContainsFunc(s.after, func(e *identity.Entry) bool {
			related, complete := p.policiesOverlapping(deny.Prefix, s.idOf(e))
			return !complete || slices.ContainsFunc(related, func(allow *secret.Policy) bool {
				held := p.heldBack(deny, allow)
				return held != nil && slices.ContainsFunc(p.within(s, e, allow.ID), func(allowed shift) bool {
					return allowed.has(allowed.after, e) && escapes(allowed, held)
				})
			})
		})
	}

	denies, complete := p.denyPolicies(s.idOf(had))
	escaped.unsearched = escaped.unsearched || !complete
	for _, x := range denies {
		if escaped.full() {
			return
		}
		for _, named := range p.within(s, had, x.ID) {
			if escapes(named, x) && (!p.onlyTakesFrom(named) || gains(named, x)) {
				escaped.add(x.Key(), p.seesPolicy(x))
			}
		}
	}
}

// heldBack returns the part of a deny policy that another policy would allow without it, or nil.
func (p *plan) heldBack(deny, allow *secret.Policy) *secret.Policy {
	held := *deny
	held.Can = without(deny.Can, without(deny.Can, allowed(allow)))
	if secret.Covers(deny.Prefix, allow.Prefix) {
		held.Prefix = allow.Prefix
	}
	if len(held.Can) == 0 || !spans(allow, held.Prefix, allow.ID) || (!allow.Guarded && p.staysGuarded(held.Prefix)) {
		return nil
	}
	return &held
}

// findEscapedRules adds the deny intentions that stop applying because the workloads present another ID.
func (p *plan) findEscapedRules(s shift, escaped *affectedRecords) {
	id := s.idOf(s.before[0])
	outgoing, allOutgoing := p.denyRules(id, anybody)
	incoming, allIncoming := p.denyRules(anybody, id)
	escaped.unsearched = escaped.unsearched || !allOutgoing || !allIncoming

	for i, r := range slices.Concat(outgoing, incoming) {
		if escaped.full() {
			return
		}
		own, other := r.From, r.To
		if i >= len(outgoing) {
			own, other = r.To, r.From
		}
		for _, named := range p.presentedIn(s, own) {
			ours, onlyTakes := endOf(named), p.onlyTakesFrom(named)
			// The other end of a call may get another ID by the same changes.
			others, complete := p.presentedBy(other)
			escaped.unsearched = escaped.unsearched || !complete
			for _, theirs := range others {
				from, to := ours, theirs
				if i >= len(outgoing) {
					from, to = theirs, ours
				}
				if !r.Expired(from.at) && !r.Expired(to.at) && !p.ruleFollows(r, from.id, to.id) &&
					(!onlyTakes || p.gainsCalls(r, from, to)) {
					escaped.add(ruleName(r), p.seesRule(r))
					break
				}
			}
		}
	}
}

// callEnd stands for the workloads at one end of a call that present IDs of the same pattern after the changes.
type callEnd struct {
	id     identity.Pattern
	at     time.Time // when the first of them does so
	shifts []shift   // empty if their IDs are as before

	since map[identity.Pattern]time.Time // of presentsSince
}

func endOf(s shift) *callEnd {
	return &callEnd{id: s.idOf(s.after[0]), at: s.at, shifts: []shift{s}, since: map[identity.Pattern]time.Time{}}
}

// presentedIn returns those workloads of a shift that have presented an ID of the pattern, and now present another.
func (p *plan) presentedIn(s shift, ids identity.Pattern) []shift {
	return slices.DeleteFunc(p.within(s, s.before[0], ids), func(named shift) bool {
		return !named.presentsOther() || !named.has(named.before[:1], s.before[0])
	})
}

// These limits bound the memory of presentedBy, in which a shift takes about a kilobyte.
const (
	// An update usually has two shifts, but a changed entry can have one for each entry that shares its workloads.
	maxIndexedShifts = 250_000
	// An entry with a template can have a shift for the pattern of every deny.
	maxCachedShifts = 50_000
)

// callHasEnded reports whether the caller has gone. The search at the other end of a deny covers all changes while one
// is judged, so it must notice that itself. Otherwise a large file would keep later calls waiting for their turn.
func (p *plan) callHasEnded() bool { return p.call().Err() != nil }

// givesUp reports whether presentedBy must stop. It stays true, so no answer from a partial index counts as complete.
func (p *plan) givesUp() bool {
	return p.indexedShifts >= maxIndexedShifts || p.cachedShifts >= maxCachedShifts || p.callHasEnded()
}

// presentedBy returns what the workloads that have presented an ID of the pattern present after all the view's changes.
// It searches once for each pattern, because each changed entry at the other end of a deny asks.
func (p *plan) presentedBy(ids identity.Pattern) (_ []*callEnd, complete bool) {
	if p.presenting == nil {
		p.presenting, p.callEnds = new(idindex.Index[shift]), map[identity.Pattern][]*callEnd{}
		for i, c := range p.view.Changes {
			if p.givesUp() {
				break
			}
			shifts, _ := p.shiftsOf(c) // each change is refused by itself if it has too many
			p.indexedShifts += len(shifts)
			for j, s := range shifts {
				p.presenting.Add(idindex.OfTemplate(s.before[0].SPIFFEID, s.sel), fmt.Sprint(i, j), s)
			}
		}
	}
	if all, known := p.callEnds[ids]; known && !p.callHasEnded() {
		return all, true
	}

	all, byID := []*callEnd{{id: ids, at: p.now}}, map[identity.Pattern]*callEnd{}
	for s := range p.presenting.Overlapping(idindex.OfPattern(ids)) {
		if p.givesUp() {
			break
		}
		for _, named := range p.presentedIn(s, ids) {
			id := named.idOf(named.after[0])
			switch end := byID[id]; {
			case ids.Matches(string(id)): // the first end stands for them
			case end == nil:
				byID[id] = endOf(named)
				all = append(all, byID[id])
			default:
				end.shifts = append(end.shifts, named)
				if named.at.Before(end.at) {
					end.at = named.at
				}
			}
		}
	}
	if p.givesUp() {
		return all[:1], false // the workloads that keep their IDs need no search
	}

	for _, end := range all {
		p.cachedShifts += len(end.shifts)
	}
	p.callEnds[ids] = all
	return all, true
}

// presentsSince returns when the first workload of an end presents an ID of the pattern, or the zero time if none does.
// The pattern may be for only some of the workloads, which other entries may match.
func (p *plan) presentsSince(end *callEnd, ids identity.Pattern) time.Time {
	if len(end.shifts) == 0 {
		return end.at
	}
	first, known := end.since[ids]
	if known {
		return first
	}

	for _, s := range end.shifts {
		if p.callHasEnded() {
			return end.at // a search that stops counts as having found one
		}
		for _, named := range p.within(s, s.after[0], ids) {
			if endsBefore(named.at, first) && named.presentsOther() && named.has(named.after[:1], s.after[0]) &&
				named.has(named.before[:1], s.before[0]) {
				first = named.at
			}
		}
	}
	end.since[ids] = first
	return first
}

// gainsCalls reports whether an allow covers some of a deny's calls between their new ends, and no deny does.
func (p *plan) gainsCalls(deny *identity.Intention, from, to *callEnd) bool {
	moved := *deny
	moved.From, moved.To = from.id, to.id
	related, complete := p.rulesOverlapping(from.id, to.id)
	return !complete || slices.ContainsFunc(related, func(allow *identity.Intention) bool {
		if allow.Action != identity.Allow || !meets(&moved, allow) {
			return false
		}
		reaches := func(end *callEnd, ids identity.Pattern) bool {
			at := p.presentsSince(end, ids)
			return !at.IsZero() && !deny.Expired(at) && !allow.Expired(at)
		}
		held := intersection(&moved, allow)
		source, destination := held.From, held.To
		held.From, held.To = deny.From, deny.To
		return !p.ruleFollows(held, source, destination) && reaches(from, allow.From) && reaches(to, allow.To)
	})
}

// examineWithdrawn tells a controller, which previews such an entry, that pods with these IDs need one. It keeps the
// default ID from those that have no entry yet.
func (p *plan) examineWithdrawn(e *identity.Entry) {
	if isWithdrawn(e) && p.isDenied(e) {
		p.Warn(warning.IDChanged, "a deny names IDs of this withdrawn entry, and would not apply to a default ID")
	}
}
