package effects

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/store/idindex"
)

// This file finds the allows that are left over from a retired service. They seem harmless, but whoever is given the ID
// next inherits them. Only check reports them, and only as a notice: an allow may well be written before its entry,
// and an ID may be minted, or be issued by a downstream cluster.

// noteUnissued adds a caution if an allow names IDs of this trust domain, and nothing issues any of them. A team gets
// it also for another team's ID, because no other team can delete the allow.
func (f *findings) noteUnissued(noun string, name identity.Pattern) {
	ownParts := f.cfg.TrustDomain.IDString() + "/" + identity.ReservedPath + "/"
	needsNoEntry := name == f.everybody() || strings.HasPrefix(string(name), ownParts) || mesh.IsOutside(string(name))
	hasLikelierCause := f.slips[name] != ""
	if !f.isLocal(name) || needsNoEntry || hasLikelierCause || f.isIssued(name) {
		return
	}

	f.add(Warning{Kind: Caution, Text: sentence("this %s allows %s, which no entry, default ID or ACME account "+
		"issues. Whoever gets that ID next inherits this access", noun, name)})
}

// isIssued reports whether anything can give an ID of the pattern now. Unlike given, it tries every template, and
// leaves out the entries that have expired.
func (f *findings) isIssued(name identity.Pattern) bool {
	issued, known := f.issued[name]
	if known {
		return issued
	}

	issued = f.otherSources().Any(idindex.OfPattern(name), func(template string) bool {
		return identity.MayGive(template, nil, name)
	})
	issued = issued || slices.ContainsFunc(f.view.EntriesGiving(name), func(e *identity.Entry) bool {
		return !e.Expired(f.now)
	})
	f.issued[name] = issued
	return issued
}
