package simulation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/member/datadir"
)

// procedures are those of the manual. They set no deadline and force no step, because their pages do not.
var procedures = map[string]struct {
	run func(*years) error
	// movesSchedule marks those that create keys. If their result stayed, no key would ever grow old.
	movesSchedule bool
}{
	"rotate":  {(*years).rotateNow, true},
	"revoke":  {(*years).revokeSVID, false},
	"taint":   {(*years).replaceCompromised, true},
	"replace": {(*years).replaceLeader, false},
	"restore": {(*years).restoreBackup, false},
}

var authorityKinds = []string{"x509", "jwt"}

func (c *cluster) activeID(kind string) string {
	return c.w.newAdmin(c.intact(), 0).activeAuthority(kind)
}

// rotateNow follows "Rotate now" in docs/operate/rotation.md.
func (y *years) rotateNow() error {
	for _, c := range y.clusters() {
		before, err := c.intact().admin().ListAuthorities(background, &adminv1.Empty{})
		if err != nil {
			return err
		}
		for _, kind := range authorityKinds {
			_, err := adminv1.NewTrustClient(c.intact()).Rotate(background, &adminv1.RotateRequest{Kind: kind})
			if err != nil {
				return err
			}
		}
		y.settle()
		for _, a := range before.Authorities {
			if active := c.activeID(a.Kind); active == a.Id || active == "" {
				return fmt.Errorf("%s signs with %s authority %q, want a new one", c.intact().name, a.Kind, active)
			}
		}
	}
	return y.saveBackups()
}

// saveBackups includes a downstream cluster, which replaces its authority whenever home does.
func (y *years) saveBackups() error {
	for _, c := range y.clusters() {
		if _, err := y.saveBackup(c.intact()); err != nil {
			return fmt.Errorf("saving a backup at %s: %w", c.intact().name, err)
		}
	}
	return nil
}

// revokeSVID follows docs/fix/stolen-key.md. Proxies reject the workload until it has its new SVID.
func (y *years) revokeSVID() error {
	svids := y.machine(punctual).workloads[0].svids()
	if len(svids) == 0 {
		return errors.New("the workload has no SVID to revoke")
	}
	y.excuseCalls()
	defer y.awaitCalls()
	_, err := adminv1.NewRevocationsClient(y.home.intact()).CreateRevocation(background,
		&adminv1.CreateRevocationRequest{Id: workloadOn(punctual)})
	if err != nil {
		return err
	}
	return y.await(atOnce, func() error {
		for _, by := range y.callers {
			if by.node.td != y.home.td {
				continue
			}
			if err := y.checkNotRevoked(svids[0], by); !errors.Is(err, errRevoked) {
				return fmt.Errorf("the proxy of %s answers the copy with %v, want %q", by.name, err, errRevoked)
			}
		}
		return nil
	})
}

var errRevoked = errors.New("the SVID is revoked")

// checkNotRevoked judges as the workload's proxy would.
func (y *years) checkNotRevoked(s identity.X509SVID, by *workload) error {
	shown := revocation.OfCertificate(s.ID, y.certificate(nil, s.Chain...).Leaf)
	return y.askAgent(by, func(ctx context.Context, r *agentRun) error {
		set, err := r.Revocations(ctx)
		if err == nil && set.Covers(&shown, time.Now()) != nil {
			return errRevoked
		}
		return err
	})
}

// replaceCompromised follows docs/fix/stolen-authority.md. That page says that clients are cut off until they are
// updated, and that check warns of partners for a day.
func (y *years) replaceCompromised() error {
	if y.signed[y.home.activeID("x509")] == nil { // checkRejected needs an SVID from it, so wait for the renewals
		y.sleep(x509TTL)
	}
	y.excuseCalls()
	stolen := map[string]string{}
	for _, kind := range authorityKinds {
		stolen[kind] = y.home.activeID(kind)
		why, err := y.taintActive(kind)
		if strings.Contains(why, "was prepared earlier") && err == nil {
			y.seen["taints with a prepared key"]++
			_, err = y.taintActive(kind)
		}
		if err != nil {
			return err
		}
	}
	if err := y.await(rotationTime, y.checkSchedules); err != nil {
		return err
	}
	_, err := adminv1.NewFederationClient(y.partner.intact()).UpdateFederation(background, y.home.invitation())
	if err != nil {
		return fmt.Errorf("giving the partner a new invite: %w", err)
	}
	y.replacePins(y.home.readPin())
	if err := y.saveBackups(); err != nil {
		return err
	}
	y.awaitCalls()
	err = y.await(atOnce, func() error { return y.checkRejected(stolen) })
	y.skipDay()
	return errors.Join(err, y.checkRejected(stolen))
}

// taintActive runs countersign authority taint --now, and waits until another authority signs.
func (y *years) taintActive(kind string) (why string, _ error) {
	stolen := y.home.activeID(kind)
	r, err := adminv1.NewTrustClient(y.home.intact()).Rotate(background,
		&adminv1.RotateRequest{Kind: kind, Compromised: stolen})
	if err != nil {
		return "", err
	}
	return r.Why, y.await(atOnce, func() error {
		if active := y.home.activeID(kind); active == stolen || active == "" {
			return fmt.Errorf("the active %s authority is %q, want a new one", kind, active)
		}
		return nil
	})
}

// checkRejected takes the ID of an authority for each kind.
func (y *years) checkRejected(stolen map[string]string) error {
	for kind, id := range stolen {
		for _, n := range y.machines {
			if accepts, known := n.acceptsAuthority(kind, id); accepts || !known {
				return fmt.Errorf("%s may accept the tainted %s authority %s (known: %t)", n.name, kind, id, known)
			}
		}
	}
	return nil
}

// replaceLeader follows "Replace a dead member" in docs/operate/cluster.md.
func (y *years) replaceLeader() error {
	cmp.Or(y.home.leader(), y.home.intact()).lost = true
	return y.await(recoveryTime, y.home.joinLost)
}

// restoreBackup follows docs/operate/restore.md.
func (y *years) restoreBackup() error {
	first := y.home.intact()
	file, err := y.saveBackup(first)
	if err != nil {
		return err
	}
	y.excuseCalls()
	defer y.awaitCalls()
	for _, h := range y.home.members {
		h.crash(true)
	}
	first.replaceDisk(y.newFolder(first.name))
	first.continueAlone(func(d *datadir.Dir) error {
		_, err := d.Restore(background, first.config(), file, time.Now(), nil)
		return err
	})
	return y.await(recoveryTime, y.home.joinLost)
}

// heedPinReminder replaces the CA pin that check says will stop working, as "Pins" in docs/operate/rotation.md asks.
func (y *years) heedPinReminder(c *cluster, findings []*adminv1.Finding) {
	for _, n := range y.machines {
		reminds := func(f *adminv1.Finding) bool {
			return strings.HasSuffix(f.Where, n.pin) && strings.Contains(f.What, "three rotations")
		}
		if n.pin != "" && slices.ContainsFunc(findings, reminds) {
			n.pin = c.readPin()
			y.seen["pins replaced after a reminder"]++
		}
	}
}
