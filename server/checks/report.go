// Package checks collects what the services report to an operator: the findings of countersign check, and the effects
// of a previewed change.
//
// A check lives beside the code that it examines. The subpackages have the parts of a finding (finding, place), the
// checks that commands run too (memberfiles, kubesettings), the findings about outside services (dependencies), and the
// memory of what has lately worked or failed (recentuse, failures).
package checks

import (
	"context"
	"crypto/x509"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Runnable is one named part of an examination.
type Runnable struct {
	Name string
	Run  func(context.Context, *Report)
	// AtEveryMember is for a check that reads one member's memory or files. Whichever member is asked, all run it, and
	// their findings are merged. At the other members, its Report lacks the members' health.
	AtEveryMember bool
}

// Report holds the input and the findings of one check.
type Report struct {
	Now       time.Time // when the members had answered
	Healths   []peers.MemberHealth
	Infos     map[string]peers.MemberInfo
	Took      time.Duration // how long asking the members took
	HealthErr error

	Check    string
	Findings []*adminv1.Finding
	Omitted  int // findings beyond MaxFindings
}

// Put adds a finding, or counts it if the report is full.
func (x *Report) Put(f finding.Finding) {
	if len(x.Findings) >= MaxFindings {
		x.Omitted++
		return
	}
	x.Findings = append(x.Findings, f.ToWire(x.Check))
}

// PutNeedingBackup adds a finding whose remedy is a backup. If a member would refuse to save one, because the cluster
// has no backup key, the remedy begins with that key.
func (x *Report) PutNeedingBackup(f finding.Finding) {
	for _, info := range x.Infos {
		if info.BackupsUseSealFile {
			f.Remedy = "give the cluster a backup key with \"countersign backup key set FILE\", or set backup.key " +
				"or the chart value backup.keySecret (docs/operate/backup.md#the-backup-key). Then " + f.Remedy
			break
		}
	}
	x.Put(f)
}

// Add adds a finding whose subject is the whole installation. It is for the checks of other programs.
func (x *Report) Add(severity, where, what, todo string) {
	x.Put(finding.Finding{Severity: severity, Subject: place.General(where), Problem: what, Remedy: todo})
}

const (
	// LifeWarn is the remaining fraction of a certificate's lifetime below which a check warns.
	LifeWarn = finding.LifeWarn
	// MaxFindings is how many findings of one check are listed individually.
	MaxFindings = 20
)

// Reason returns an error's text without the prefix of identity.ErrUnavailable.
func Reason(err error) string {
	return strings.TrimPrefix(err.Error(), identity.ErrUnavailable.Error()+": ")
}

// The severities of findings.
const (
	Error   = "error"
	Warning = "warning"
	Notice  = "notice"
)

// Ending describes a certificate that has expired or expires soon; empty: neither.
func Ending(c *x509.Certificate, now time.Time) (what string, ended bool) {
	return finding.DescribeExpiry(c, now)
}
