package authority

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/rootban"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// lifeError is the remaining fraction of an authority's lifetime below which the check reports an error.
	lifeError = 0.04
	// lifeUpstream replaces checks.LifeWarn under an upstream, which should have renewed the authority at half-life.
	lifeUpstream = 0.33
	// lastHours is the period before an authority's expiry in which it shortens the SVIDs that it signs.
	lastHours = identity.MaxX509TTL
	// rotationTime is how long a phase of a rotation may wait for somebody.
	rotationTime = 30 * time.Minute
)

// ExamineConstraint explains the consequences of having or lacking a name constraint. See constraint.go.
func (s *Service) ExamineConstraint(_ context.Context, x *checks.Report) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return
	}
	where := place.Authority(identity.AuthorityX509, active.ID)
	switch constrained := s.constrained(active); {
	case s.lacksConstraint(active):
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  where,
			Problem: "ca.name_constraint is on, but the upstream CA signed this authority without the constraint. " +
				"The authority can therefore sign SVIDs for other trust domains that share the root",
			Remedy: "fix the upstream CA first. " + upstreamMustConstrain + ". Then, to get a new authority, run: " +
				"`countersign bundle rotate --kind x509`",
		})
	case s.cfg.Keys.NameConstraint:
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: "ca.name_constraint is on, so libraries that do not support URI name constraints reject every " +
				"SVID. These include rustls and Python's cryptography",
			Remedy: "unless another trust domain has the same root, remove the setting on every member and restart " +
				"them (docs/operate/upstream-ca.md)",
		})
	case constrained && s.cfg.Rotating.Manual:
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem: "this authority has a name constraint, so rustls, Python's cryptography and some other " +
				"libraries reject every SVID",
			Remedy:  "rotate the authority",
			Command: "countersign bundle rotate",
		})
	case constrained:
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: "this authority has a name constraint, so rustls, Python's cryptography and some other " +
				"libraries reject every SVID",
			Remedy: "make sure that every member, including those of an upstream cluster, runs this version with " +
				"ca.name_constraint off. The authority is then replaced automatically",
		})
	case len(active.Roots) > 0:
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: "this authority was signed by your upstream CA without a name constraint. Another trust domain " +
				"that shares the root could sign SVIDs for this trust domain",
			Remedy: "if another trust domain shares the root, give each its own root. If they do not federate, you " +
				"can instead set ca.name_constraint on every member of both (docs/operate/upstream-ca.md)",
		})
	}
}

// ExamineRoots checks when the upstream's roots in the bundle expire. ExamineAuthorities covers the cluster's own
// roots.
func (s *Service) ExamineRoots(_ context.Context, x *checks.Report) {
	own, signing := [][]byte{}, []byte(nil)
	for _, a := range s.cfg.State.Authorities() {
		switch {
		case a.Kind != identity.AuthorityX509:
		case len(a.Roots) == 0:
			own = append(own, a.Cert)
		case a.State == identity.AuthorityActive:
			signing = a.Roots[0]
		}
	}
	for _, der := range s.cfg.State.Bundle().X509 {
		c, err := x509.ParseCertificate(der)
		if err != nil || contains(own, der) {
			continue
		}
		switch what, ended := checks.Ending(c, x.Now); {
		case what == "":
		case bytes.Equal(der, signing):
			severity := checks.Warning
			if ended {
				severity = checks.Error
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.General("trust bundle"),
				Problem:  "the root " + what + ". No SVID under this root is valid after that time",
				Remedy:   "switch the upstream CA to a newer root (docs/operate/upstream-changes.md)",
			})
		case ended:
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General("trust bundle"),
				Problem:  "the root " + what + ". Some programs reject a bundle that contains an expired root",
				Remedy:   "remove the expired root from the upstream's roots (ca.upstream.disk.roots_file)",
			})
		}
	}
	s.examineGivenUpRoots(x)
}

// reportedAsRoot reports whether ExamineRoots already reports the certificate.
func (s *Service) reportedAsRoot(x *checks.Report, a *identity.Authority, c *x509.Certificate) bool {
	what, _ := checks.Ending(c, x.Now)
	return what != "" && bytes.Equal(c.Raw, a.Roots[0])
}

// examineGivenUpRoots reports withdrawn roots that stay in the bundle because of retired authorities.
func (s *Service) examineGivenUpRoots(x *checks.Report) {
	current := s.upstreamBundle().X509
	for _, a := range onGivenUp(s.cfg.State.Authorities(), current, x.Now) {
		if rootcert.In(a.Roots[0], current...) {
			continue // the root was extended, so it stays trusted after the authority is revoked
		}
		name := "this authority's root"
		if c, err := x509.ParseCertificate(a.Roots[0]); err == nil {
			name = fmt.Sprintf("this authority's root %q", c.Subject.String())
		}
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Authority(identity.AuthorityX509, a.ID),
			Problem: name + " was withdrawn by the upstream, but stays trusted until no valid SVID depends on it, " +
				"at the latest until " + a.NotAfter.UTC().Format(time.RFC3339),
			Remedy: "no action is needed. To stop trusting the root sooner, run: " +
				"`countersign bundle revoke " + a.ID + "`",
		})
	}
}

// ExamineAuthorities checks that each kind has an active authority, when those expire, and how their keys are
// protected.
func (s *Service) ExamineAuthorities(_ context.Context, x *checks.Report) {
	active := map[identity.AuthorityKind]bool{}
	for _, a := range s.cfg.State.Authorities() {
		if a.State == identity.AuthorityRevoked { // its key is gone, and the record stays for information
			continue
		}
		where := place.Authority(a.Kind, a.ID)
		if a.State == identity.AuthorityActive {
			active[a.Kind] = true
			s.examineKeyPlace(x, where, &a)
			if c := firstAbove(&a); s.nearsEnd(c, x.Now) && !s.reportedAsRoot(x, &a, c) {
				severity, left := checks.Warning, c.NotAfter.Sub(x.Now)
				if left < lastHours {
					severity = checks.Error
				}
				x.Put(finding.Finding{
					Severity: severity,
					Subject:  where,
					Problem:  endOfAbove(c, x.Now) + ", and this authority depends on it",
					Remedy:   s.renewalAdvice(&a, x.Now),
				})
			}
			left, life := a.NotAfter.Sub(x.Now), a.NotAfter.Sub(a.NotBefore)
			todo, command := "rotate the authority", "countersign bundle rotate --kind "+string(a.Kind)
			if a.Upstream != "" {
				command = ""
				todo = "the upstream CA (" + a.Upstream + ") should have renewed the authority by now. To see " +
					"whether the upstream is reachable, run this on the leader: `countersign status`"
			}
			warn := checks.LifeWarn
			if a.Upstream != "" {
				warn = lifeUpstream
			}
			switch part := float64(left) / float64(max(life, 1)); {
			case left <= 0:
				x.Put(finding.Finding{
					Severity: checks.Error,
					Subject:  where,
					Problem: "this authority expired at " + a.NotAfter.UTC().Format(time.RFC3339) +
						", so it cannot issue SVIDs",
					Remedy:  todo,
					Command: command,
				})
			case part < lifeError || left < lastHours && life > 4*lastHours:
				x.Put(finding.Finding{
					Severity: checks.Error,
					Subject:  where,
					Problem: "this authority expires in " + prose.Duration(left) + ", and none of its SVIDs is " +
						"valid after that",
					Remedy:  todo,
					Command: command,
				})
			case part < warn:
				x.Put(finding.Finding{
					Severity: checks.Warning,
					Subject:  where,
					Problem:  "this authority expires in " + prose.Duration(left),
					Remedy:   todo,
					Command:  command,
				})
			}
		}
		r, ok := s.rotation(a.Kind)
		if a.State == identity.AuthorityTainted && (!ok || r.Ended() || r.Old != a.ID && !r.Compromised) {
			s.examineLeftOverTaint(x, where, &a)
		}
		if len(a.SealedKey) == 0 && a.KeyURI == "" {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  where,
				Problem:  "this authority has no stored key and no key URI, so it cannot sign",
				Remedy: "report this as a bug. To replace the authority, run: `countersign bundle rotate --kind " +
					string(a.Kind) + "`",
			})
		}
		if len(a.SealedKey) > 0 && s.cfg.Keys.SealTerm != nil {
			if _, ok := s.cfg.Keys.SealTerm(a.SealedKey); !ok {
				x.Put(finding.Finding{
					Severity: checks.Error,
					Subject:  where,
					Problem: "this authority's private key is not encrypted in a format that this version knows, so " +
						"the key may have been exposed",
					Remedy: "treat the authority as compromised, and replace it (docs/fix/stolen-authority.md)",
				})
			}
		}
	}
	for _, k := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		if !active[k] {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Cluster(),
				Problem:  "there is no active " + string(k) + " authority",
				Remedy:   "see the leader's log",
			})
		}
	}
}

// examineLeftOverTaint reports a tainted authority that the current rotation does not revoke.
func (s *Service) examineLeftOverTaint(x *checks.Report, where place.Place, a *identity.Authority) {
	which := "--kind " + string(a.Kind) + " -- " + a.ID
	sameUpstream := s.cfg.Upstream != nil && a.Upstream == s.cfg.Upstream.String()
	if sameUpstream && s.hasLostRoot(a) { // see endOfRetired
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  where,
			Problem: "this authority's SVIDs are being replaced, because the upstream cluster no longer trusts its " +
				"root",
			Remedy: "wait. The leader revokes the authority automatically once its SVIDs are replaced or have " +
				"expired. To see who still uses it, run: `countersign bundle revoke --dry-run " + which + "`",
		})
		return
	}
	if sameUpstream && a.Hurried && s.belowRoutineKey(a) { // see endOfRetired
		return
	}
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  where,
		Problem:  "this authority is tainted but still trusted, and no rotation will revoke it",
		Remedy:   "once the authority's SVIDs are replaced, run: `countersign bundle revoke " + which + "`",
	})
}

// belowRoutineKey reports whether the upstream cluster has tainted or revoked a key above an authority without a theft.
func (s *Service) belowRoutineKey(a *identity.Authority) bool {
	var routine distrust.List
	routine.Add(s.upstreamBundle().RoutineKeys...)
	above := rootban.Above(a)
	return len(routine.Roots(above)) < len(above)
}

// ExamineRotations reports rotations that will not proceed without an operator, and those for which one must install a
// root.
func (s *Service) ExamineRotations(ctx context.Context, x *checks.Report) {
	if !s.rotates() {
		return
	}
	// Only the leader knows that a rotation is stuck. The member that was asked finds everything else.
	asked := !skipmembers.IsAlone(ctx)
	if asked {
		s.examineInstalledRoots(x)
		s.examineTaintsAbove(x)
		s.examineLostRoot(x)
		s.examineKeptKeys(x)
		s.examineBans(x)
		s.examineChains(ctx, x)
		defer s.examineHolders(ctx, x) // last, because they may be many
		s.examinePins(x)
		s.examinePinChanges(x)
	}
	s.examineCopies(x, asked)
	s.examineHeldKeys(x) // only the leader has the upstream's bundle
	s.examineHeldKeysBelow(x)
	for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		r, ok := s.rotation(kind)
		if !ok || r.Ended() {
			continue
		}
		where, age := place.General(string(kind)+" rotation"), x.Now.Sub(times.Later(r.PhaseAt, r.NotBefore))
		if problem := s.rotations.problemOf(kind); problem != "" {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  where,
				Problem:  "the rotation is stuck: " + problem,
				Remedy:   "fix the cause of this error. The rotation then continues automatically",
				Cause:    finding.OriginOf(where.String()),
			})
			continue
		}
		usual := rotationTime
		if r.Phase == identity.RotationRevoke && !r.Taint { // a downstream cluster renews its SVIDs at their own pace
			usual += s.cfg.Gates.usualWait(kind)
		}
		if !asked || age < usual {
			continue
		}
		w := s.rotationToWire(ctx, r)
		var who []string
		var ignore string
		for _, p := range w.GetGate().GetWaiting() {
			if p.Until == nil {
				who, ignore = append(who, waiterName(p)), shellword.Quote(p.Name)
			}
		}
		if len(who) == 0 {
			continue
		}
		slices.Sort(who)
		if len(who) > 1 {
			ignore = "NAME"
		}
		names := strings.Join(who[:min(len(who), 3)], ", ")
		if more := len(who) - 3 + int(w.Gate.More); more > 0 {
			names += fmt.Sprintf(" and %d more", more)
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem: fmt.Sprintf("the rotation has been in phase %s for %s, and is waiting for %s",
				w.Phase, prose.Duration(age), names),
			Remedy: "see the reasons with `countersign bundle status`, and start or reconnect whatever is down. To " +
				"continue without one that is permanently gone, run: " +
				"`countersign bundle change --kind " + string(kind) + " --ignore " + ignore + "`",
			Cause: finding.EffectOf(where.String()), // the leader may know that it is stuck
		})
	}
}

// ExamineRevocations reports the authorities that agents refuse, and that a restore of the newest backup would bring
// back.
func (s *Service) ExamineRevocations(_ context.Context, x *checks.Report) {
	for _, a := range s.cfg.State.Authorities() {
		what := "no member reports a backup since this authority was tainted and revoked. Restoring an older backup " +
			"would bring its key back"
		severity := checks.Warning
		if !distrust.Compromised(a) {
			if a.State != identity.AuthorityRevoked || len(a.Roots) == 0 {
				continue
			}
			severity, what = checks.Notice, "no member reports a backup since this authority was revoked. If you "+
				"restored an older backup, agents would reject the members until you rotate again"
		}
		saved := false
		for _, info := range x.Infos {
			saved = saved || info.BackupRevision >= a.Revision ||
				info.BackupRevision == 0 && info.BackupAt.After(a.RevokedAt) // it has reported only the time
		}
		if !saved {
			x.PutNeedingBackup(finding.Finding{
				Severity: severity,
				Subject:  place.Authority(a.Kind, a.ID),
				Problem:  what,
				Remedy:   "save a new backup",
				Command:  fmt.Sprintf("countersign backup save ca-%d.backup", a.Revision), // a name that is unused
			})
		}
	}
}

// examineKeyPlace finds an active authority whose key is still sealed, although the settings name a KMS or HSM.
func (s *Service) examineKeyPlace(x *checks.Report, where place.Place, a *identity.Authority) {
	if a.Kind != identity.AuthorityX509 || s.cfg.Keys.X509Key == nil || a.KeyURI != "" {
		return
	}
	if s.busy(a.Kind) {
		return
	}
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  where,
		Problem: "ca.key is set, but this authority's key is still stored in the members' data. Scheduled rotation " +
			"is off while ca.key is set, so the key will not be replaced automatically",
		Remedy:  "once ca.key is set on every member, rotate the authority to start using that key",
		Command: "countersign bundle rotate --kind x509",
	})
}
