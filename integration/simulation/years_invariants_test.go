package simulation

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	callsSucceed   = "no allowed call fails without a warning in time"
	checkIsQuiet   = "check has no warning while everything is on schedule"
	worksAsWritten = "each procedure works as written"
	keepsSchedule  = "what is due happens without an operator"
)

// expect reports whether err is nil, and otherwise notes a violation. The run goes on, so that it shows all of them.
// Errors that begin alike count once on each date.
func (y *years) expect(invariant string, err error) bool {
	if err == nil {
		return true
	}
	where := fmt.Sprintf("%s, %s: %s", y.today, y.doing, invariant)
	if key := fmt.Sprintf("%s %s %.40s", y.today, invariant, err); !y.noted[key] {
		y.noted[key] = true
		y.violations = append(y.violations, fmt.Sprintf("%s: %v", where, err))
		y.notef("violated: %.200s", err)
	}
	return false
}

// expectWithin is expect for a long wait. Once such a wait has failed, the others of that date are skipped, because
// they would only take their whole time to show the same fault.
func (y *years) expectWithin(limit time.Duration, invariant string, check func() error) {
	if !y.stuck {
		y.stuck = !y.expect(invariant, y.await(limit, check))
	}
}

// watchCalls requires that all calls succeed from now until excuseCalls.
func (y *years) watchCalls() {
	y.watch++
	watch := y.watch
	y.spawn(func() {
		for ; y.watch == watch; y.sleep(2 * time.Second) {
			err := y.tryCalls()
			if y.watch == watch {
				y.expect(callsSucceed, err)
				y.seen["rounds of calls"]++
			}
		}
	})
}

func (y *years) excuseCalls() { y.watch++ }

// awaitCalls waits for the recovery from an outage, and then watches the calls again.
func (y *years) awaitCalls() {
	y.expectWithin(recoveryTime, callsSucceed, func() error {
		for _, c := range y.everyCluster {
			if err := c.checkHealthy(); err != nil {
				return err
			}
		}
		for _, n := range y.machines {
			if err := n.checkAdmitted(); err != nil {
				return err
			}
		}
		return y.tryCalls()
	})
	y.watchCalls()
}

// tryCalls lets each workload call every other, with both kinds of SVID.
func (y *years) tryCalls() error {
	for _, from := range y.callers {
		keys, err := y.fetchTokenKeys(from)
		if err != nil {
			return fmt.Errorf("%s gets no JWT-SVID: %w", from.name, err)
		}
		for _, to := range y.callers {
			if from.node.cluster == y.partner && to.node.upstream != nil {
				continue // a downstream cluster does not inherit federations
			}
			if err := y.tryCall(from, to, keys); err != nil {
				return fmt.Errorf("%s cannot call %s: %w", from.name, to.name, err)
			}
		}
	}
	for _, to := range y.callers {
		if to.node.cluster != y.home {
			continue
		}
		if err := y.spire.checkTrustedBy(to); err != nil {
			return err
		}
	}
	return nil
}

// fetchTokenKeys returns the key IDs of a JWT-SVID that the agent may have cached, and of a new one.
func (y *years) fetchTokenKeys(x *workload) (keys []string, _ error) {
	for _, audience := range []string{"cached", fmt.Sprint("new-", time.Now().Unix())} {
		var tokens []identity.JWTSVID
		err := y.askAgent(x, func(ctx context.Context, r *agentRun) (err error) {
			tokens, err = r.FetchJWT(ctx, x.attest, []string{audience}, spiffeid.ID{})
			return err
		})
		if err != nil {
			return nil, err
		}
		signed, err := jose.ParseSignedCompact(tokens[0].Token, []jose.SignatureAlgorithm{jose.ES256})
		y.must(err)
		keys = append(keys, signed.Signatures[0].Header.KeyID)
	}
	return keys, nil
}

func (y *years) tryCall(from, to *workload, tokenKeys []string) error {
	svids, bundle := from.svids(), to.bundleOf(from.node.cluster)
	if len(svids) == 0 {
		return fmt.Errorf("the caller has no SVID (last refusal: %v)", from.refusal)
	}
	if bundle == nil {
		return fmt.Errorf("the server lacks an SVID or the caller's bundle (last refusal: %v)", to.refusal)
	}
	for _, id := range tokenKeys {
		if bundle.JWT[id] == nil {
			return fmt.Errorf("the server lacks JWT key %s", id)
		}
	}
	if err := y.verify(from, to.name, bundle); err != nil {
		return err
	}
	if revoked, _ := to.node.run.Relay().Revoked(); revoked != nil && len(revoked.IDs) > 0 {
		for _, der := range svids[0].Chain {
			id := hex.EncodeToString(y.certificate(nil, der).Leaf.AuthorityKeyId)
			if slices.Contains(revoked.IDs, id) {
				return fmt.Errorf("the server's proxy rejects authority %s", id)
			}
		}
	}
	return y.checkNotRevoked(svids[0], to)
}

// examine runs countersign check at any member, and returns its warnings and errors.
func (y *years) examine(c *cluster) (found []string) {
	ctx, cancel := context.WithTimeout(background, time.Minute)
	defer cancel()
	res, err := adminv1.NewCheckupClient(oneOf(y.rand, c.members...)).Examine(ctx, &adminv1.ExamineRequest{})
	if err != nil {
		return []string{err.Error()}
	}
	y.seen["checks"]++
	y.heedPinReminder(c, res.Findings)
	for _, f := range res.Findings {
		if f.Severity != "notice" {
			found = append(found, fmt.Sprintf("[%s] %s: %s. To do: %s", f.Check, f.Where, f.What, f.Todo))
		}
	}
	return found
}

// warnings returns what check reports in any cluster without a reason.
func (y *years) warnings() (unexpected []error) {
	reasons := slices.Clone(y.announced)
	if n := y.machine(neglected); time.Until(n.renewed.Load().Leaf.NotAfter) < month {
		reasons = append(reasons, n.id)
	}
	for _, c := range y.everyCluster {
		for _, text := range y.examine(c) {
			if !containsAny(text, reasons...) {
				unexpected = append(unexpected, fmt.Errorf("%s: %s", c.members[0].name, text))
			}
		}
	}
	return unexpected
}

// awaitQuiet follows an outage, after which check may still report the last failed attempt to reach somebody. A warning
// that outlasts this wait is a violation in settle.
func (y *years) awaitQuiet() {
	_ = y.await(failoverTime, func() error { return errors.Join(y.warnings()...) })
}

func (y *years) checkWarnsOf(text string) error {
	if found := y.examine(y.home); !strings.Contains(strings.Join(found, "\n"), text) {
		return fmt.Errorf("check reports %q, want a warning with %s", found, text)
	}
	return nil
}

// settle waits until no cluster has a step to take today, and runs check all the while.
func (y *years) settle() {
	const checkEvery = 10 * time.Second   // less than an activation waits for partners
	const newRootWaits = 10 * time.Minute // docs/operate/upstream-changes.md
	var checked time.Time
	y.expectWithin(newRootWaits+recoveryTime, keepsSchedule, func() error {
		y.sleep(2 * time.Second)
		pending := y.checkSchedules()
		if pending == nil || time.Since(checked) >= checkEvery {
			checked = time.Now()
			for _, warning := range y.warnings() {
				y.expect(checkIsQuiet, warning)
			}
		}
		return pending
	})
}

// checkSchedules returns nil if nothing is due or under way in any cluster, and notes the next activation.
func (y *years) checkSchedules() (err error) {
	y.activation = time.Time{}
	for _, c := range y.everyCluster {
		err = errors.Join(err, y.checkSchedule(c.intact()))
	}
	return err
}

func (y *years) checkSchedule(h *host) error {
	rotations, err := adminv1.NewTrustClient(h).GetRotation(background, &adminv1.RotationRequest{})
	if err != nil {
		return err
	}
	waitsForDate := map[string]bool{}
	for _, r := range rotations.Rotations {
		switch at := r.NotBefore.AsTime(); {
		case r.Phase == "activate" && time.Until(at) > day:
			waitsForDate[r.Kind] = true
			if y.activation.IsZero() || at.Before(y.activation) {
				y.activation = at
			}
		case r.Phase != "done":
			return fmt.Errorf("the %s rotation at %s is in phase %s, want done: %s%v", r.Kind, h.name, r.Phase,
				r.Problem, r.Gate)
		}
	}
	res, err := h.admin().ListAuthorities(background, &adminv1.Empty{})
	for _, a := range res.GetAuthorities() {
		state := identity.AuthorityState(a.State)
		pastHalf := time.Since(a.NotBefore.AsTime()) > time.Until(a.NotAfter.AsTime())
		due := state == identity.AuthorityPrepared || (state == identity.AuthorityActive && pastHalf)
		if due && !waitsForDate[a.Kind] {
			return fmt.Errorf("%s authority %s at %s is still %s", a.Kind, a.Id, h.name, state)
		}
	}
	return err
}

// checkGeneration shows that the dates really are at the thresholds of the schedule.
func (y *years) checkGeneration(d date) error {
	res, err := y.home.intact().admin().ListAuthorities(background, &adminv1.Empty{})
	for _, a := range res.GetAuthorities() {
		scheduled := a.Kind == "jwt" || y.home.company == nil
		created := int(a.NotBefore.AsTime().Sub(epoch).Round(month) / month)
		if scheduled && a.State == string(identity.AuthorityActive) && created != d.signsFrom {
			return fmt.Errorf("the active %s authority is from month %d, want %d", a.Kind, created, d.signsFrom)
		}
	}
	return err
}
