// Package finding defines one finding of countersign check. A check builds the whole value, and then puts it into its
// report. Nothing changes a finding afterwards, because a full report may not have stored it.
package finding

import (
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/server/checks/place"
)

// Finding is one problem, with its remedy.
type Finding struct {
	Severity string      // checks.Error, checks.Warning or checks.Notice
	Subject  place.Place // the record, member or agent that has the problem
	Problem  string      // what is wrong, and what follows from that
	Remedy   string      // what to do

	// Command is the next command to type. If it is empty, the check's usual command is shown. It must be safe to
	// paste, so a step that cannot be undone belongs in the remedy, or is given with --dry-run.
	Command string

	// Cause links the finding to others that stem from the same problem. It is optional.
	Cause Cause
}

// ToWire returns the finding as a member sends it for the named check.
func (f Finding) ToWire(check string) *adminv1.Finding {
	out := &adminv1.Finding{
		Severity: f.Severity, Check: check,
		Where: f.Subject.String(), Label: f.Subject.Label(), Subject: f.Subject.Subject(),
		What: errtext.OnePrefix(f.Problem), Todo: f.Remedy, Command: f.Command,
	}
	if f.Cause != (Cause{}) {
		out.Cause = &adminv1.Finding_Cause{Kind: f.Cause.Kind, Key: f.Cause.Key}
	}
	return out
}
