package simulation

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

const routineEnds = "a routine rotation or renewal ends by itself"

// rotationTime is how long a rotation of a healthy installation may take, together with that of its site.
const rotationTime = 10 * time.Minute

// TestAged runs fixed schedules on aged installations. A patch in testdata/reverted names one in its line "Schedule:".
func TestAged(t *testing.T) {
	if os.Getenv("SLOW") == "" {
		t.Skip("too slow for CI: SLOW=1 runs it")
	}
	for name, c := range map[string]struct {
		rotations     int
		company, site bool
		step          string
	}{
		"taint-below-a-company":    {rotations: 1, company: true, step: taintHome},
		"taint-above-a-site":       {rotations: 1, company: true, site: true, step: taintHome},
		"return-with-a-pin":        {rotations: pinRotations + 1, site: true},
		"taint-the-root":           {rotations: 2, site: true, step: taintHome},
		"taint-the-jwt-key":        {rotations: 1, site: true, step: taintHomeJWT},
		"taint-at-a-site":          {rotations: 1, site: true, step: taintSite},
		"taint-a-sites-jwt-key":    {rotations: 1, site: true, step: taintSiteJWT},
		"taint-at-a-companys-site": {rotations: 1, company: true, site: true, step: taintSite},
	} {
		t.Run(name, func(t *testing.T) {
			p := plan{
				Seed: 1, Latency: time.Millisecond, SnapshotAfter: 8192, Favourite: ids[0],
				Site: c.site, Company: c.company, Rotations: c.rotations,
			}
			want := "returns with the oldest promised pin"
			if c.step != "" {
				p.Rounds, want = [][]step{{{Name: c.step}}}, "earlier authorities refused"
			}
			r := simulate(t, p)
			if r.Seen[want] == 0 {
				t.Errorf("got no %q, want some: %s: %s%s\n\n%s", want, r.Invariant, r.Failure, r.Stalled,
					strings.Join(r.Events, "\n"))
			}
		})
	}
}

// clusters returns home, and its site unless that may have lost touch.
func (w *world) clusters() []*cluster {
	if w.site == nil || w.site.adrift {
		return []*cluster{w.home}
	}
	return []*cluster{w.home, w.site.cluster}
}

// age takes the installation through routine rotations and renewals. Each cluster is left with earlier authorities that
// are still trusted. The probes do not run yet, because they would cost more than the rotations.
func (w *world) age() {
	for i := range w.plan.Rotations {
		w.notef("rotation %d of %d", i+1, w.plan.Rotations)
		w.home.beginRotation("x509")
		for _, c := range w.clusters() {
			c.beginRotation("jwt")
		}
		for _, c := range w.clusters() {
			c.awaitRotations() // a site also rotates when home renews
			c.renew()
		}
		w.checkPins()
	}
	for _, c := range w.clusters() {
		c.replaceByHand("jwt")
	}
	w.seen["aged installations"]++
	w.recover()
}

func (c *cluster) beginRotation(kind string) {
	_, err := adminv1.NewTrustClient(c.intact()).Rotate(background, &adminv1.RotateRequest{Kind: kind})
	c.w.check(routineEnds, err)
}

func (c *cluster) awaitRotations() {
	w := c.w
	w.check(routineEnds, w.await(rotationTime, func() error {
		w.sleep(2 * time.Second)
		w.check(available, errors.Join(w.checkPeers(period{from: w.recovered}), w.checkSite()))
		return c.checkRotationsDone()
	}))
}

func (c *cluster) checkRotationsDone() error {
	res, err := adminv1.NewTrustClient(c.intact()).GetRotation(background, &adminv1.RotationRequest{})
	for _, r := range res.GetRotations() {
		if r.Phase != "done" {
			return fmt.Errorf("the %s rotation at %s is in phase %s, want done: %s%v", r.Kind, c.intact().name, r.Phase,
				r.Problem, r.Gate)
		}
	}
	return err
}

// renew has a cluster below an upstream renew its X.509 authority. Half of an authority's life is too long to wait, so
// the upstream gets another name, at which the leader takes the same steps.
func (c *cluster) renew() {
	w, h := c.w, c.intact()
	a := w.newAdmin(h, 0)
	before := a.activeAuthority("x509")
	switch {
	case c.company != nil:
		c.company.renewals.Add(1)
	case c.upstream != nil:
		w.site.secondServer = !w.site.secondServer
		h.process.stopping = true
		h.process.stop() // it starts again by itself
	default:
		return
	}
	w.notef("%s renews authority %s", h.name, before)
	w.check(routineEnds, w.await(recoveryTime, func() error {
		if active := a.activeAuthority("x509"); active == "" || active == before {
			return fmt.Errorf("the active authority of %s is %q, want a new one", h.name, active)
		}
		return c.checkHealthy()
	}))
	w.seen["renewals"]++
}

// replaceByHand prepares and activates an authority, and does not revoke its predecessor.
func (c *cluster) replaceByHand(kind string) {
	at, req := adminv1.NewTrustClient(c.intact()), &adminv1.AuthorityRequest{Kind: kind}
	_, err := at.PrepareAuthority(background, req)
	c.w.check(routineEnds, err)
	c.w.check(routineEnds, c.w.await(recoveryTime, func() error {
		_, err := at.ActivateAuthority(background, req)
		return err
	}))
}
