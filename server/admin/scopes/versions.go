package scopes

import (
	"maps"
	"strings"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/change/manifest"
)

// withholdVersions removes the versions that are not within a scope from the details of one audit record, and reports
// whether there were any. A team sees the change of every record that concerns it, including one that moves a record
// to or from another team. But it gets only the versions that its own export would print.
//
// A version that continues in a further audit record cannot be judged here, so it is withheld too.
func withholdVersions(set scope.Set, details map[string]string) (changed bool) {
	for _, key := range []string{audit.BeforeKey, audit.AfterKey} {
		version := audit.WholeDetail(key, func(key string) string { return details[key] })
		if version != "" && holdsVersion(set, version) {
			continue
		}

		n := len(details)
		maps.DeleteFunc(details, func(piece, _ string) bool { return strings.HasPrefix(piece, key+"_") })
		if version != "" {
			details[key] = audit.Withheld
		}
		changed = changed || version != "" || len(details) < n
	}
	return changed
}

func holdsVersion(set scope.Set, version string) bool {
	record := manifest.ReadVersion(version)
	return record != nil && set.Holds(record)
}
