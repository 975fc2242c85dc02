package runproxy

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
)

const (
	maxSetBytes = 128 << 20 // of all parts of one set; twice what a cluster stores
	maxRevoked  = 256       // authorities that are remembered; older ones' certificates have long ended
)

// ruleSet is a complete set with the state that it was read from.
type ruleSet struct {
	rules              *intention.Set
	revision, sequence uint64
	until              time.Time
	tainted            []string
}

func (s *ruleSet) olderThan(held *ruleSet) bool {
	return identity.Recovered(s.sequence, held.sequence) ||
		s.revision < held.revision && !identity.Recovered(held.sequence, s.sequence)
}

// assembly joins the parts that arrive on one stream.
type assembly struct {
	id    spiffeid.ID
	parts []*identity.Intention
	bytes int
	last  *intention.Set // what "unchanged" refers to, even if it was too old to apply
}

// add returns a set once its last part has come. It rejects a set with a rule that it cannot read, which may be a deny.
func (a *assembly) add(part *meshv1.RuleSet) (*ruleSet, error) {
	if a.bytes += proto.Size(part); a.bytes > maxSetBytes {
		return nil, fmt.Errorf("the rules have more than %d MiB: delete some", maxSetBytes>>20)
	}
	for _, w := range part.Rules {
		r, err := identity.NormalizeIntention(a.id.TrustDomain(), api.IntentionFromWire(w))
		if err != nil {
			return nil, fmt.Errorf("rule %.64q: %w: delete it, or upgrade the proxy", w.GetId(), err)
		}
		a.parts = append(a.parts, &r)
	}
	switch {
	case part.More:
		return nil, nil
	case part.SpiffeId != a.id.String():
		return nil, fmt.Errorf("the agent sent the rules of %.200q", part.SpiffeId)
	case !part.Unchanged:
		a.last = intention.NewSet(a.parts)
	case a.last == nil || len(a.parts) > 0:
		return nil, errors.New("the agent confirmed rules that it has not sent")
	}
	a.parts, a.bytes = nil, 0
	return &ruleSet{a.last, part.Revision, part.BundleSequence, api.TimeFromWire(part.ValidUntil), part.Tainted}, nil
}

// ruleKeeper decides which set counts. It outlives the streams.
type ruleKeeper struct {
	client *client

	mu      sync.Mutex
	held    ruleSet
	standby *time.Timer // applies an older set when the held one runs out
	revoked []string    // the oldest first
}

// watchRules follows the rules of the proxy's identity.
func (c *client) watchRules(ctx context.Context) {
	k := &ruleKeeper{client: c}
	defer k.dropStandby()
	c.keepOpen(ctx, k.readStream, func(code codes.Code, detail string) {
		k.dropStandby()
		switch code {
		case codes.PermissionDenied:
			k.withdraw(fault{faultNoRules, detail})
		case codes.DataLoss, codes.ResourceExhausted:
			k.withdraw(fault{faultBadRules, detail})
		case codes.Unimplemented:
			c.update(func(s *state) { s.rules = fault{faultOldAgent, detail} })
		default:
			c.update(func(s *state) { s.rules = fault{faultRulesDue, detail} })
		}
	})
}

func (k *ruleKeeper) readStream(ctx context.Context) error {
	c := k.client
	if !c.await(ctx, func(s *state) bool { return s.identity == fault{} }) {
		return ctx.Err()
	}
	a := assembly{id: c.state.Load().id}
	stream, err := meshv1.NewMeshClient(c.conn).WatchRules(ctx, &meshv1.WatchRulesRequest{SpiffeId: a.id.String()})
	if err != nil {
		return err
	}
	for {
		part, err := stream.Recv()
		if err != nil {
			return err
		}
		if !c.inbound {
			part.Rules = nil
		}
		set, err := a.add(part)
		if err != nil {
			return status.Error(codes.DataLoss, err.Error())
		}
		if set != nil {
			k.offer(set)
		}
	}
}

// offer applies a set unless it would undo a change. An older set counts once the held one has run out, because a
// cluster that was built anew never reaches the old revision.
func (k *ruleKeeper) offer(s *ruleSet) {
	k.dropStandby()
	k.mu.Lock()
	defer k.mu.Unlock()
	left := time.Until(k.held.until)
	if !s.olderThan(&k.held) || left <= 0 {
		k.apply(s)
		return
	}
	k.client.log.Warn("the agent has older rules than the proxy, which keeps its own",
		"offered", s.revision, "held", k.held.revision, "until", k.held.until)
	var timer *time.Timer
	timer = time.AfterFunc(left, func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		if k.standby == timer {
			k.apply(s)
		}
	})
	k.standby = timer
}

func (k *ruleKeeper) dropStandby() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.standby != nil {
		k.standby.Stop()
		k.standby = nil
	}
}

// apply needs k.mu.
func (k *ruleKeeper) apply(s *ruleSet) {
	c := k.client
	if revoked := k.revokedAfter(s); !slices.Equal(revoked, k.revoked) {
		k.revoked = revoked
		c.plane.SetRevoked(revoked)
	}
	k.held = *s
	c.plane.SetRules(c.state.Load().id, s.rules, s.until)
	c.update(func(to *state) {
		to.rules, to.rulesEnds, to.revision, to.ruleCount = fault{}, s.until, s.revision, s.rules.Len()
	})
}

// revokedAfter adds the authorities that are no longer tainted: the only way out of that state is revocation. Under an
// upstream root the bundle does not show it.
func (k *ruleKeeper) revokedAfter(s *ruleSet) []string {
	if identity.Recovered(k.held.sequence, s.sequence) {
		return nil // the recovered cluster may sign with any of them again
	}
	if s.sequence < k.held.sequence {
		return k.revoked // this state is from before the taint
	}
	revoked := slices.Clone(k.revoked)
	for _, id := range k.held.tainted {
		if !slices.Contains(s.tainted, id) && !slices.Contains(revoked, id) {
			revoked = append(revoked, id)
		}
	}
	return revoked[max(0, len(revoked)-maxRevoked):]
}

// withdraw takes the rules from the proxy. Their revision still counts against older sets.
func (k *ruleKeeper) withdraw(f fault) {
	c := k.client
	c.plane.SetRules(c.state.Load().id, nil, time.Time{})
	c.update(func(s *state) { s.rules, s.rulesEnds, s.ruleCount = f, time.Time{}, 0 })
}
