package envoy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/workloadapi/mesh"
)

const (
	// rulesWait is how long a check waits for rules, which the first one for a destination asks a member for.
	rulesWait = 2 * time.Second
	// reportPause follows each report, as in the proxy. The first count after a quiet time goes out at once.
	reportPause = 250 * time.Millisecond
	// idleTime is how long a destination's index stays without a check.
	idleTime = 10 * time.Minute
)

var (
	errRulesDue = errors.New("no member has sent the intentions yet. Check that the agent can reach a member")
	errNoRoom   = errors.New("the intentions exceed the agent's size limit")
)

// destination is an identity that Envoy has asked about.
type destination struct {
	checker *proxy.Checker
	chains  chains

	// Of the last check. Guarded by Authz.mu.
	svid *identity.X509SVID
	used time.Time
	// Whether all checks have shown a certificate, and the end of what members are told of that. Likewise guarded.
	enforces bool
	gone     func()

	mu     sync.Mutex
	digest []byte // of the rules that set and err come from
	set    *intention.Set
	err    error
}

func (a *Authz) destination(svid *identity.X509SVID) *destination {
	a.mu.Lock()
	defer a.mu.Unlock()
	d := a.destinations[svid.ID]
	if d == nil {
		d = &destination{checker: proxy.NewChecker(a.wake)}
		a.destinations[svid.ID] = d
	}
	d.svid, d.used = svid, time.Now()
	return d
}

// count tells members whether the destination's Envoy lets revocations be enforced. One route is enough to say no.
func (a *Authz) count(d *destination, svid *identity.X509SVID, enforces bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if d.gone != nil {
		if enforces || !d.enforces {
			return
		}
		d.gone()
	}
	d.enforces, d.gone = enforces, a.source.CountProxy(svid.ID.String(), enforces)
}

// await returns the agent's present rules and revoked authorities. It waits only if the agent lacks them.
func (d *destination) await(ctx context.Context, source mesh.Source,
	svid *identity.X509SVID) (*intention.Set, *api.Revoked, error) {
	var timeout <-chan time.Time
	for {
		revoked, revokedChanged := source.Revoked()
		rules, rulesChanged, err := source.Rules(svid)
		switch {
		case err != nil:
			return nil, nil, err
		case rules != nil && rules.ValidUntil.IsZero():
			return nil, nil, errNoRoom
		case rules != nil && revoked != nil:
			set, err := d.index(svid, rules)
			return set, revoked, err
		case timeout == nil:
			timeout = time.After(rulesWait)
		}
		select {
		case <-revokedChanged:
		case <-rulesChanged:
		case <-timeout:
			return nil, nil, errRulesDue
		case <-ctx.Done():
			return nil, nil, errRulesDue
		}
	}
}

// index reads a set once. Other checks of the destination wait meanwhile, because the new set may hold a deny.
func (d *destination) index(svid *identity.X509SVID, rules *api.Rules) (*intention.Set, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.digest == nil || !bytes.Equal(d.digest, rules.Digest) {
		d.digest = rules.Digest
		d.set, d.err = readSet(svid, rules.Parts)
	}
	return d.set, d.err
}

func readSet(svid *identity.X509SVID, parts [][]byte) (*intention.Set, error) {
	var rules []*identity.Intention
	for _, part := range parts {
		var m meshv1.RuleSet
		if err := proto.Unmarshal(part, &m); err != nil {
			return nil, fmt.Errorf("reading the intentions: %w", err)
		}
		for _, w := range m.Rules {
			r, err := api.ReadRule(svid.ID.TrustDomain(), w)
			if err != nil {
				return nil, fmt.Errorf("the agent cannot load the workload's access rules, because it cannot parse "+
					"intention %.64q (%w). Upgrade the agent if it is older than the members, or delete the "+
					"intention",
					w.GetId(), err)
			}
			rules = append(rules, r)
		}
	}
	return intention.NewSet(rules), nil
}

// Run hands the counts to the source until ctx ends.
func (a *Authz) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		var idle <-chan time.Time
		if a.report() > 0 {
			idle = time.After(idleTime)
			retry.Sleep(ctx, reportPause)
		}
		select {
		case <-a.wake:
		case <-idle:
		case <-ctx.Done():
		}
	}
	a.report()
	return nil
}

// report also forgets the idle destinations. It returns how many there were before.
func (a *Authz) report() int {
	now, all := time.Now(), map[*destination]*identity.X509SVID{}
	a.mu.Lock()
	for id, d := range a.destinations {
		if all[d] = d.svid; now.Sub(d.used) >= idleTime {
			if delete(a.destinations, id); d.gone != nil {
				d.gone()
			}
		}
	}
	a.mu.Unlock()
	for d, svid := range all {
		var traffic []identity.Traffic
		var lost error
		for _, t := range d.checker.TakeTraffic() {
			if t, err := identity.NormalizeTraffic(t, time.Now()); err != nil {
				lost = err
			} else {
				traffic = append(traffic, t)
			}
		}
		if len(traffic) > 0 {
			a.sequence++
			lost = errors.Join(lost, a.source.Report(svid, a.reporter, a.sequence, traffic, false))
		}
		if lost != nil {
			a.log.Error("could not report ext_authz decisions, so the audit log lacks them",
				"id", svid.ID.String(), "error", lost)
		}
	}
	return len(all)
}
