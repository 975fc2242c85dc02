package server

import (
	"maps"
	"slices"

	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// examineSealKeyPlaces warns of members that keep their seal key in data_dir while another member does not, as after a
// rebuild with the default settings. All members hold the same data, so one such disk undoes the others' protection.
func examineSealKeyPlaces(x *checks.Report) {
	var inData, elsewhere []string
	for _, id := range slices.Sorted(maps.Keys(x.Infos)) {
		if reported := x.Infos[id].SealKeyInData; reported != nil && *reported {
			inData = append(inData, id)
		} else if reported != nil {
			elsewhere = append(elsewhere, id)
		}
	}
	if len(elsewhere) == 0 {
		return
	}

	for _, id := range inData {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Member(id),
			Problem: "the member keeps its seal key in its data directory, but " + elsewhere[0] + " does not. " +
				"Anyone who copies this directory can decrypt the cluster's keys and secrets",
			Remedy: "set seal.key as on " + elsewhere[0] + ", list the current key in seal.old_keys, and restart " +
				"the member (docs/operate/sealing.md)",
		})
	}
}
