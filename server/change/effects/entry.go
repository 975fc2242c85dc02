package effects

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/aggregate"
	"countersign.io/countersign/store/txn"
)

// changeEntry judges the replacement of old by e. Either may be nil.
func (p *plan) changeEntry(old, e *identity.Entry) {
	if old != nil {
		p.restOn(txn.Entry, old.ID, old.Revision)
		if old.ManagedBy != "" && p.detailed {
			p.warn(Caution, warning.Managed, "%s", ManagedWarning(old.ManagedBy))
		}
		p.loseRole(old, e)
	}
	switch {
	case e != nil && old != nil:
		p.updateEntry(old, e)
	case e != nil:
		p.describeEntry(e)
	case old != nil:
		p.deleteEntry(old)
	}
	if e != nil && e.Powerful() && !e.Expired(p.now) {
		p.reserveID(e)
	}
	p.compareDefaults(old, e)
	p.compareDefaultAccess(old, e)
	Examine(&p.Report, old, e, p.examineEntry)
	Examine(&p.Report, old, e, p.examineCrossing)
	if p.cfg.Chain != nil { // this is no part of examineEntry, because check reports it with the authority
		Examine(&p.Report, old, e, func(e *identity.Entry) { p.WarnAll(warning.NamesRefused, p.cfg.Chain(e)) })
	}
	if e != nil {
		p.examineLifetimes(e)
		p.examineWithdrawn(e)
	}
}

// examineLifetimes never stops a strict change, because the same file would then pass or fail with the authority's age.
func (p *plan) examineLifetimes(e *identity.Entry) {
	if p.cfg.Lifetimes == nil {
		return
	}
	for _, text := range p.cfg.Lifetimes(e) {
		p.add(Warning{Kind: Caution, Name: warning.LifetimeShortened, Text: text, Inherited: true})
	}
}

// reserveID warns if an admin or downstream entry takes its SPIFFE ID from other entries that issue it today.
func (p *plan) reserveID(e *identity.Entry) {
	before := p.view.Before
	if !slices.Contains(before.GivenIDs(e.SPIFFEID, 1), e.SPIFFEID) ||
		slices.ContainsFunc(slices.Concat(before.AdminEntries(e.SPIFFEID), before.DownstreamEntries(e.SPIFFEID)),
			func(r *identity.Entry) bool { return !r.Expired(p.now) && !excludes(e, r) }) {
		return
	}
	// No index leads from an ID to its entries, but it is rare that an ID in use gains privileges.
	all, _ := p.view.Entries("", 0)
	var losing []string
	for _, o := range all {
		if o.SPIFFEID == e.SPIFFEID && !p.view.EntryChanged(o) && !o.Expired(p.now) && excludes(e, o) &&
			reserving(before, o, o.SPIFFEID, p.now) == nil {
			losing = append(losing, o.ID)
		}
	}
	if len(losing) > 0 {
		p.warn(LocksOut, warning.ReservedID, "the workloads of entry %s lose %s at once, because only entries with "+
			"the same privileges can issue the ID of an admin or a downstream cluster. Give this entry an ID that no "+
			"other workload uses", Some(losing), e.SPIFFEID)
	}
}

// excludes reports whether e has a privilege that o lacks, so that o cannot issue the same SPIFFE ID.
func excludes(e, o *identity.Entry) bool {
	return (e.Downstream && !o.Downstream) || (e.Power() != "" && !o.Power().Includes(e.Power()))
}

// describeEntry says which workloads an entry matches, and what it gives them.
func (p *plan) describeEntry(e *identity.Entry) {
	if !p.detailed {
		return
	}
	p.gain("workloads with %s get %s", api.SelectorsToWire(e.Selectors), e.SPIFFEID)
	switch rest := identity.WithoutFacts(e.Selectors); {
	case !p.dryRun:
	case len(rest) < len(e.Selectors):
		c := p.count(aggregate.Query{Selectors: rest})
		p.gain("%s these selectors, not counting labels and owners: %s%s",
			workloadsHave(c.Matches), api.SelectorsToWire(rest), c.Gap())
	default:
		c := p.count(aggregate.Query{Selectors: rest})
		p.gain("%s these selectors%s", workloadsHave(c.Matches), c.Gap())
	}
	p.describeRights(&identity.Entry{}, e)
	if namesPods(e) && e.KeepDefault == "" {
		p.lose("matching pods do not get their default ID, unless another entry keeps it")
	}
}

// describeRights says what e gives beyond its ID, and old did not.
func (p *plan) describeRights(old, e *identity.Entry) {
	if e.CommonName != "" && e.CommonName != old.CommonName {
		p.gain("matching workloads can log in as %s to services that use the certificate's common name as the user "+
			"name",
			cmp.Or(e.FixedCommonName(), e.CommonName))
	}
	if e.Hint != "" && e.Hint != old.Hint {
		p.gain("matching workloads can choose this identity by the hint %q", e.Hint)
	}
	if old.Hint != "" && e.Hint != old.Hint {
		p.lose("matching workloads can no longer choose this identity by the hint %q", old.Hint)
	}
	p.compareList("DNS names", old.DNSNames, e.DNSNames)
	p.compareList("IP addresses", old.IPAddresses, e.IPAddresses)
	p.compareList("JWT claims", old.JWTClaims, e.JWTClaims)
	p.compareList("bundles of", old.FederatesWith, e.FederatesWith)
	if role := e.Power(); role != "" && role != old.Power() {
		p.gain("workloads with the ID %s get the admin role %s with their next SVID", e.SPIFFEID, role)
	}
	if e.Downstream && !old.Downstream {
		p.gain("workloads with the ID %s can request a downstream CA certificate", e.SPIFFEID)
	}
	switch {
	case endsBefore(e.ExpiresAt, old.ExpiresAt):
		p.lose("the entry expires at %s", date(e.ExpiresAt))
	case endsBefore(old.ExpiresAt, e.ExpiresAt):
		p.gain("matching workloads keep the ID beyond %s", date(old.ExpiresAt))
	}
}

// compareList warns if values are both added and dropped, because the flag was probably meant to add to the list.
func (p *plan) compareList(what string, old, now []string) {
	added, dropped := without(now, old), without(old, now)
	if len(added) > 0 {
		p.gain("matching workloads get the %s %s", what, Some(added))
	}
	if len(dropped) > 0 {
		p.lose("matching workloads lose the %s %s", what, Some(dropped))
	}
	if len(added) > 0 && len(dropped) > 0 {
		p.warn(LocksOut, warning.ListReplaced,
			"the new list replaces the old one, so matching workloads lose the %s %s. To keep them, include them in "+
				"the new list", what,
			Some(dropped))
	}
}

func (p *plan) updateEntry(old, e *identity.Entry) {
	if old.SPIFFEID == e.SPIFFEID && slices.Equal(old.Selectors, e.Selectors) {
		p.describeRights(old, e)
	} else {
		p.moveEntry(old, e)
	}
	if role := e.Power(); role != "" && !old.Power().Includes(role) {
		p.warn(Widens, warning.RoleRaised, "this entry now gives the admin role %s to its workloads", role)
	}
	if e.Downstream && !old.Downstream {
		p.warn(Widens, warning.GivesAuthority,
			"this entry now lets its workloads request a downstream CA certificate")
	}
	if (!old.ExpiresAt.IsZero() && e.ExpiresAt.IsZero()) || old.Expired(p.now) {
		p.warn(Widens, warning.ExpiryExtended, "this entry was set to expire at %s, and now issues its ID for longer",
			date(old.ExpiresAt))
	}
	if e.AllowChosenNames && !old.AllowChosenNames {
		p.warn(Widens, warning.ChosenNames,
			"this entry now lets the owners of workloads choose the common name, or obtain certificates for its IP "+
				"addresses")
	}
	if (old.KeepDefault == "") != (e.KeepDefault == "") && !e.ProcessesOnly() {
		if e.KeepDefault == "" {
			p.lose("matching pods lose their default ID, unless another entry keeps it")
		} else {
			p.gain("matching pods get their default ID too")
		}
	}
}

// workloadsHave begins a sentence about n workloads.
func workloadsHave(n int) string {
	if n == 1 {
		return "1 running workload has"
	}
	return fmt.Sprintf("%d running workloads have", n)
}

// moveEntry judges a change of the selectors or of the SPIFFE ID.
func (p *plan) moveEntry(old, e *identity.Entry) {
	dropped, added := p.notImplied(old.Selectors, e.Selectors), p.notImplied(e.Selectors, old.Selectors)
	toPods := old.ProcessesOnly() && !e.ProcessesOnly()
	what := e.SPIFFEID
	if role := e.Power(); role != "" {
		what += " and the admin role " + string(role)
	}
	switch {
	case p.looksLikeAddition(e, dropped, added):
		p.Refuse(warning.SelectorsWidened, "the new list replaces all selectors, so this entry no longer requires "+
			"%s, and more workloads can get %s. To keep the other selectors, use --add-selector, and then "+
			"--remove-selector for those that should go", prose.Escape(Some(dropped)), what)
	case len(dropped) > 0 && !p.followsAgent(dropped, added):
		p.warn(Widens, warning.SelectorsWidened, "this entry no longer requires %s, so more workloads can get %s. "+
			"The new list replaces all selectors, so repeat those that should stay",
			prose.Escape(Some(dropped)), what)
	case toPods:
		p.warn(Widens, warning.SelectorsWidened, "this entry matched only host processes, and now gives %s to pods",
			what)
	}
	if old.SPIFFEID != e.SPIFFEID {
		p.warn(Widens, warning.IDChanged,
			"matching workloads get %s in place of %s, with all the access that intentions and policies give the new "+
				"ID", what,
			old.SPIFFEID)
	}
	if !p.detailed {
		return
	}
	var c aggregate.Counts
	moves := len(dropped)+len(added) > 0 || toPods || old.SPIFFEID != e.SPIFFEID
	if moves && !p.whole {
		c = p.count(aggregate.Query{Entry: old.ID, Selectors: identity.WithoutFacts(e.Selectors)})
	}
	if len(dropped) > 0 || toPods || old.SPIFFEID != e.SPIFFEID {
		p.gain("workloads with %s get %s", api.SelectorsToWire(e.Selectors), e.SPIFFEID)
		if !p.whole {
			p.gain("up to %s these selectors%s", workloadsHave(c.Matches), c.Gap())
		}
	}
	p.describeRights(old, e)
	switch {
	case old.SPIFFEID != e.SPIFFEID:
		p.lose("workloads with %s no longer get %s from this entry", api.SelectorsToWire(old.Selectors), old.SPIFFEID)
	case len(added) > 0:
		p.lose("workloads without %s no longer get %s from this entry", prose.Escape(Some(added)), old.SPIFFEID)
	default:
		return
	}
	if p.whole {
		return
	}
	p.lose("%s an SVID from this entry%s", workloadsHave(c.Holders), c.Gap())
	if c.Holders > 0 && c.Matches == 0 {
		p.warn(LocksOut, warning.HoldersUnmatched,
			"%s an SVID from this entry, and none has the new selectors%s", workloadsHave(c.Holders), c.Gap())
	}
}

// looksLikeAddition is MeantToAdd for an entry. Files and resources always state the whole list.
func (p *plan) looksLikeAddition(e *identity.Entry, dropped, added []identity.Selector) bool {
	return MeantToAdd(dropped, added) && !p.whole && !identity.ByController(e.ManagedBy) &&
		!callmeta.AskedFor(p.call(), string(warning.SelectorsWidened))
}

// MeantToAdd reports whether an update adds a selector, and drops one without giving it another value. Its author then
// probably took the list for the selectors to add.
func MeantToAdd(dropped, added []identity.Selector) bool {
	if len(added) == 0 {
		return false
	}

	replaced := map[string]bool{}
	for _, s := range added {
		replaced[subjectOf(s)] = true
	}
	return slices.ContainsFunc(dropped, func(s identity.Selector) bool { return !replaced[subjectOf(s)] })
}

// subjectOf returns what a selector says something about: its name, and for a label or a claim also the key.
func subjectOf(s identity.Selector) string {
	if name := s.Name(); !strings.HasSuffix(name, "label") && name != identity.SelectorClaim {
		return name
	}
	key, _, _ := strings.Cut(s.Value(), ":")
	return s.Name() + ":" + key
}

// notImplied returns the selectors of want that a workload with all of have may lack.
func (p *plan) notImplied(want, have []identity.Selector) []identity.Selector {
	return without(want, p.implied(have))
}

// implied returns the selectors that every workload with these has.
func (p *plan) implied(have []identity.Selector) []identity.Selector {
	implied := slices.Clone(have)
	for _, s := range have {
		switch s.Name() {
		case identity.SelectorPodLabel, identity.SelectorNSLabel:
			implied = append(implied, identity.Selector(s.Name()+"-key:"+s.LabelKey()))
		case "agent:id":
			if a, ok := p.cfg.State.Agent(s.Value()); ok {
				implied = append(implied, a.Selectors...)
			}
		}
	}
	return implied
}

// followsAgent reports whether the only change is from an agent that is gone to another one. That is the usual step
// after a machine has joined again.
func (p *plan) followsAgent(dropped, added []identity.Selector) bool {
	if len(dropped) != 1 || dropped[0].Name() != "agent:id" || valueOf(added, "agent:id") == "" {
		return false
	}
	a, ok := p.cfg.State.Agent(dropped[0].Value())
	return !ok || a.Banned
}

func (p *plan) deleteEntry(old *identity.Entry) {
	p.lose("workloads with %s no longer get %s from this entry", api.SelectorsToWire(old.Selectors), old.SPIFFEID)
	if p.dryRun {
		if c := p.count(aggregate.Query{Entry: old.ID}); c.Holders == 0 {
			p.lose("no running workload has an SVID from this entry%s", c.Gap())
		} else {
			p.lose("%s an SVID from this entry, which is withdrawn at once unless another entry gives the same ID%s",
				workloadsHave(c.Holders), c.Gap())
		}
	}
	if old.Downstream {
		p.lose("the downstream cluster %s cannot renew its CA certificate. The current one stays valid until it "+
			"expires",
			old.SPIFFEID)
	}
	if namesPods(old) && old.KeepDefault == "" {
		p.gain("the entry's pods get their Kubernetes cluster's default ID, unless another entry matches them")
	}
	p.keepKubernetesEntry(old)
	// An entry that the same plan puts is meant to take the place of this one.
	p.warnOf(NoEffect, warning.AccessRemains, "the entry's workloads keep the ID, because entry %s gives it to them "+
		"too",
		widerEntries(old, slices.DeleteFunc(p.sharing(old), p.view.EntryChanged)))
}

// loseRole judges the end of an admin's role. e is nil for a deletion.
func (p *plan) loseRole(old, e *identity.Entry) {
	role := old.Power()
	keeps := e != nil && e.Power().Includes(role)
	if role == "" || old.Expired(p.now) || (keeps && e.SPIFFEID == old.SPIFFEID) {
		return
	}
	p.lose("%s no longer gets the admin role %s from this entry", old.SPIFFEID, role)
	remains := func(entries []*identity.Entry) bool {
		for _, o := range entries {
			if o.ID != old.ID && !o.Expired(p.now) && o.Power().Includes(role) {
				if !p.view.EntryChanged(o) {
					p.restOn(txn.Entry, o.ID, o.Revision)
				}
				return true
			}
		}
		return false
	}
	if p.caller == old.SPIFFEID && !remains(p.view.AdminEntries(p.caller)) {
		p.warn(LocksOut, warning.OwnRoleLost, "you lose the role %s yourself, unless admin.ids gives it to you", role)
	}
	if role == identity.AdminSecurity && !keeps && !remains(p.view.AllAdminEntries()) {
		p.warn(LocksOut, warning.LastSecurityEntry,
			"no other entry gives the role security. Make sure that you can get it another way, such as a member's "+
				"admin socket or admin.ids")
	}
}

// widerEntries returns those of sharing that give e's ID and powers to more workloads, for at least as long.
func widerEntries(e *identity.Entry, sharing []*identity.Entry) (ids []string) {
	for _, o := range sharing {
		if len(o.Selectors) < len(e.Selectors) && !e.Extends(o) && !endsBefore(o.ExpiresAt, e.ExpiresAt) {
			ids = append(ids, o.ID)
		}
	}
	return ids
}

// examineEntry says why an entry, as it stands, does not do what it seems to.
func (p *plan) examineEntry(e *identity.Entry) {
	p.examineSelectors(e)
	p.examineCrowd(e)
	switch o := reserving(p.view, e, e.SPIFFEID, p.now); {
	case o == nil:
	case o.Downstream && !e.Downstream:
		p.warn(NoEffect, warning.ReservedID, "this entry has no effect, because entry %s makes %s a downstream "+
			"cluster, and only downstream entries can issue that ID", o.ID, e.SPIFFEID)
	default:
		p.warn(NoEffect, warning.ReservedID, "this entry has no effect, because entry %s makes %s an admin, and only "+
			"entries with the role %s can issue that ID", o.ID, e.SPIFFEID, o.Power())
	}
	p.warnOf(Caution, warning.Redundant,
		"this entry's selectors do not restrict who gets the ID, because entry %s gives the same ID to a wider set "+
			"of workloads",
		widerEntries(e, p.sharing(e)))
	for _, text := range p.cfg.Federation(e) {
		p.warn(Caution, warning.NoFederation, "%s", text)
	}
}

// EntryWarnings returns what is wrong with a stored entry.
func (p *Planner) EntryWarnings(e *identity.Entry) []string {
	x := p.newPlan()
	x.examineEntry(e)
	x.examineLifetimes(e)
	return x.Texts()
}

func namesPods(e *identity.Entry) bool {
	return slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		return strings.HasPrefix(string(s), "k8s:")
	})
}
