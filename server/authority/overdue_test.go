package authority

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/server/checks"
)

// findings returns the texts of this package's findings of one severity.
func (r *rotor) findings(severity string) (text string) {
	x := &checks.Report{Now: r.Now}
	r.srv.ExamineAuthorities(r.T.Context(), x)
	r.srv.ExamineRoots(r.T.Context(), x)
	r.srv.ExamineRotations(r.T.Context(), x)
	for _, f := range x.Findings {
		if f.Severity == severity {
			text += f.String() + "\n"
		}
	}
	return text
}

// wantWarning checks that a warning has the words. Without words, there must be no warning.
func (r *rotor) wantWarning(when, words string) {
	r.T.Helper()
	if got := r.findings(checks.Warning); !strings.Contains(got, words) || (got == "") != (words == "") {
		r.T.Errorf("%s, the warnings are %q, want %q", when, got, words)
	}
}

func TestAbsentAgentMattersOnlyAfterTheScheduledDate(t *testing.T) {
	r, _ := onDay200(t, x509Kind)
	due := r.rotation(x509Kind).NotBefore
	r.Now = due.Add(-time.Hour)
	off := r.Node("off")
	r.push.RemoveSession(r.connect(off))
	r.wantWarning("before the date", "")
	r.Now = due.Add(time.Hour)
	r.srv.shown.last = nil
	r.wantWarning("after the date", off.ID)
}

// atRootAge moves the time to a percentage of the first root's lifetime, and lets the leader renew the authority.
func (s *site) atRootAge(percent float64) {
	s.Now = s.root.NotBefore.Add(time.Duration(float64(s.root.NotAfter.Sub(s.root.NotBefore)) * percent / 100))
	s.run(20 * time.Second)
}

func TestSiteWarnsOnlyOfAnOverdueRoot(t *testing.T) {
	s := newSite(t)
	s.publish()
	s.atRootAge(83)
	s.wantWarning("before the upstream's scheduled activation", "")
	s.atRootAge(86)
	s.wantWarning("after it", "In the upstream cluster")
}

func TestAgeingChainIsRenewedOnce(t *testing.T) {
	s := newSite(t)
	s.atRootAge(66.5)
	s.wantWarning("before the last third", "")
	before := s.up.Signings()
	s.atRootAge(66.7)
	s.atRootAge(66.9)
	if got := s.up.Signings() - before; got != 1 {
		t.Errorf("the upstream signed %d times, want once", got)
	}
	s.wantWarning("because the company has not renewed", "renew that certificate")
}
