// Package memberfiles has the checks of a member's files and certificates. Each member runs them, so that countersign
// check finds the same from anywhere. The command also runs them on a member's machine, because the member may be down.
package memberfiles

import (
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Files are those that a member's configuration names.
type Files struct {
	Config     *config.Server
	ConfigPath string // empty if the configuration was not read from a file
	InMember   bool   // the member itself is examining them
}

// Report holds the input and the findings of one check.
type Report struct {
	Now      time.Time
	Check    string
	Findings []*adminv1.Finding
}

const severityError, severityWarning, severityNotice = "error", "warning", "notice"

// Put adds a finding.
func (x *Report) Put(f finding.Finding) { x.Findings = append(x.Findings, f.ToWire(x.Check)) }

// at returns the place of a file. Its subject is the member, because other members have files at the same path.
func (f Files) at(path string) place.Place { return place.Member(f.Config.Name).Called(path) }
