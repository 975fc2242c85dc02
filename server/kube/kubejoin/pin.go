package kubejoin

import (
	"bytes"
	"crypto/x509"
	"slices"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/crosscert"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/authority/rootban"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

// pinState says for how long the CA pin of a cluster's agents still verifies the members.
type pinState int

const (
	pinFine      pinState = iota
	pinOld                // it is for an earlier root, and survives the next rotation
	pinMayEnd             // the members may not read it, and the next rotation ends some pin
	pinEnding             // the next rotation ends it, but not the active root's pin
	pinLosesRoot          // the prepared authority ends it, and the active root's pin too
	pinEnded
)

func (p pinState) isFault() bool { return p != pinFine && p != pinOld }

// roots holds the X.509 authorities that decide about a pin, with their cross-certificates. Either may be nil.
type roots struct {
	active, prepared *identity.Authority
	now              time.Time
}

func (s *Service) roots() roots {
	r := roots{now: s.cfg.Now()}
	for _, a := range s.cfg.State.Authorities() {
		switch {
		case a.Kind != identity.AuthorityX509:
			continue
		case a.State == identity.AuthorityActive:
			r.active = &a
		case a.State == identity.AuthorityPrepared:
			r.prepared = &a
		default:
			continue
		}
		a.Vouched = crosscert.Of(&a, s.cfg.State.Foreign())
	}
	return r
}

// pinOf returns the CA pin of an authority's root, or nothing if there is no authority.
func pinOf(a *identity.Authority) string {
	if a == nil {
		return ""
	}
	return rootban.Pin(a.Anchor())
}

// verifies reports whether an agent that has nothing but this pin accepts the members while the authority signs.
func (r roots) verifies(pin string, a *identity.Authority) bool {
	if pin == pinOf(a) {
		return true
	}

	var shown []*x509.Certificate
	for _, der := range slices.Concat([][]byte{a.Cert}, a.Chain, a.Roots, a.Vouched) {
		if c, err := x509.ParseCertificate(der); err == nil { // the store has checked them
			shown = append(shown, c)
		}
	}
	return slices.ContainsFunc(node.PinnedRoots(shown, pin, r.now), func(c *x509.Certificate) bool {
		return bytes.Equal(c.RawSubjectPublicKeyInfo, a.PublicKey)
	})
}

// judge decides for both check and the metric, so that check explains every alert.
func (r roots) judge(read pinReading) pinState {
	if r.active == nil { // another check reports that
		return pinFine
	}

	oldest, oneEnds := rollout.EndingPin(r.active)
	endsWithPrepared := func(pin string) bool { return r.prepared != nil && !r.verifies(pin, r.prepared) }
	switch pin := read.pin; {
	case read.hidden && oneEnds:
		return pinMayEnd
	case pin == "":
		return pinFine
	case !r.verifies(pin, r.active):
		return pinEnded
	case endsWithPrepared(pin) && endsWithPrepared(pinOf(r.active)):
		return pinLosesRoot
	case pin == pinOf(r.active):
		return pinFine
	case pin == oldest.Name, endsWithPrepared(pin):
		return pinEnding
	case pin == node.Pin(r.active.PublicKey): // an authority below an upstream CA does not cross-sign its successor
		return pinEnding
	}
	return pinOld
}

func (a *assessment) reportPin(r roots, read pinReading) {
	const lockedOut = "agents on new or rebooted nodes cannot connect"
	cure := func(under *identity.Authority) string {
		return a.again + ". If Helm or a GitOps tool installs the agents, set agent.caPin to " + pinOf(under) +
			" instead. Joining again does not update the CA pins of sidecars and jobs, so give them that pin yourself"
	}

	switch r.judge(read) {
	case pinOld:
		a.add(finding.Finding{
			Severity: checks.Notice,
			Subject:  a.subject(),
			Problem:  "the agents' CA pin is for an earlier root, and a CA pin survives only three root rotations",
			Remedy:   cure(r.active),
		})
	case pinMayEnd:
		a.add(finding.Finding{
			Severity: checks.Warning,
			Subject:  a.subject(),
			Problem: "the agents' CA pin is unknown, because the ConfigMap countersign-joined is missing or the " +
				"members lack the permission to get it. The root has been rotated at least three times, and after a " +
				"pin's fourth rotation, " + lockedOut,
			Remedy: cure(r.active) + ". With Helm or a GitOps tool, also upgrade the chart",
		})
	case pinEnding:
		a.add(finding.Finding{
			Severity: checks.Warning,
			Subject:  a.subject(),
			Problem: "the agents' CA pin will stop working at the next root rotation, which does not wait for this " +
				"cluster. After that, " + lockedOut,
			Remedy: cure(r.active),
		})
	case pinLosesRoot:
		a.add(finding.Finding{
			Severity: checks.Warning,
			Subject:  a.subject(),
			Problem: "the agents' CA pin will stop working when the prepared root is activated, which does not wait " +
				"for this cluster. After that, " + lockedOut,
			Remedy: "as soon as the new root signs, " + cure(r.prepared),
		})
	case pinEnded:
		a.block(finding.Finding{
			Severity: checks.Error,
			Subject:  a.subject(),
			Problem:  "the agents' CA pin does not match the members' root, so " + lockedOut,
			Remedy:   cure(r.active),
		})
	}
}
