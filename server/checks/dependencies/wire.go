package dependencies

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

// ToWire returns the rows as the API lists them.
func (l List) ToWire() (rows []*adminv1.Dependency) {
	for _, d := range l {
		rows = append(rows, d.Dependency)
	}
	return rows
}

// Parts returns one member's rows with their findings, in a message for each check and cause. The receiver
// reads the rows, and takes only the cause from the findings.
func (l List) Parts() (parts []*memberv1.CheckFindings) {
	for _, rows := range groupBy(l, func(d Row) [2]string { return [2]string{d.Check, d.effectOf} }) {
		x := checks.Report{Check: rows[0].Check}
		rows.AddTo(&x)
		part := &memberv1.CheckFindings{Check: x.Check, Findings: x.Findings, Dependencies: rows.ToWire()}
		parts = append(parts, part)
	}
	return parts
}

// FromPart returns the rows in one message of Parts.
func FromPart(part *memberv1.CheckFindings) (l List) {
	var effectOf string
	if found := part.Findings; len(found) > 0 && found[0].Cause.GetKind() == finding.Effect {
		effectOf = found[0].Cause.Key
	}
	for _, d := range part.Dependencies {
		l = append(l, Row{Dependency: d, effectOf: effectOf})
	}
	return l
}
