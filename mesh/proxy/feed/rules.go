package feed

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/delta"
	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/mesh/intention"
)

const maxSetBytes = 128 << 20 // of all parts of one set; twice what a cluster stores

// ruleSet is a complete set with the state that it was read from.
type ruleSet struct {
	api.Position
	rules  *intention.Set
	digest [sha256.Size]byte // of the rules' IDs and revisions
	until  time.Time
}

// assembly joins the parts that arrive on one stream.
type assembly struct {
	id    spiffeid.ID
	parts []*identity.Intention
	bytes int
	last  ruleSet // the rules and digest that "unchanged" refers to
}

// add returns a set once its last part has come. It rejects a set with a rule that it cannot read, which may be a deny.
func (a *assembly) add(part *meshv1.RuleSet) (*ruleSet, error) {
	if a.bytes += proto.Size(part); a.bytes > maxSetBytes {
		return nil, fmt.Errorf("the intentions for this workload exceed %d MiB. Delete some intentions",
			maxSetBytes>>20)
	}
	for _, w := range part.Rules {
		r, err := api.ReadRule(a.id.TrustDomain(), w)
		if err != nil {
			return nil, fmt.Errorf("the proxy cannot load the workload's access rules, because it cannot parse "+
				"intention %.64q (%w). Upgrade the proxy if it is older than the members, or delete the intention",
				w.GetId(), err)
		}
		a.parts = append(a.parts, r)
	}
	switch {
	case part.More:
		return nil, nil
	case part.SpiffeId != a.id.String():
		return nil, fmt.Errorf("the agent sent the intentions (access rules) of %.200q instead of this proxy's. The "+
			"proxy retries automatically", part.SpiffeId)
	case !part.Unchanged:
		a.last = ruleSet{digest: digestOf(a.parts), rules: intention.NewSet(a.parts)}
	case a.last.rules == nil || len(a.parts) > 0:
		return nil, errors.New("the proxy cannot load its intentions (access rules), because it is out of sync with " +
			"the agent. The proxy retries automatically")
	}
	a.parts, a.bytes = nil, 0
	set := a.last
	set.Position = api.Position{Revision: part.Revision, Sequence: part.BundleSequence}
	set.until = api.TimeFromWire(part.ValidUntil)
	return &set, nil
}

func digestOf(rules []*identity.Intention) [sha256.Size]byte {
	h := sha256.New()
	for _, r := range rules {
		fmt.Fprintln(h, r.ID, r.Revision)
	}
	return [sha256.Size]byte(h.Sum(nil))
}

// ruleKeeper decides which set counts. It outlives the streams, and belongs to WatchRules.
type ruleKeeper struct {
	client  *Client
	held    ruleSet
	roots   []*x509.Certificate // of the cluster that held came from
	inPlane bool                // the proxy has the rules of held
	inStep  bool                // the present stream has reached the position of held
	revoked *api.Revoked        // nil until the agent has told

	revocations     *revocation.Set
	revocationRoots []*x509.Certificate // of the cluster that they came from
}

// WatchRules follows the rules of the proxy's identity.
func (c *Client) WatchRules(ctx context.Context) {
	k := &ruleKeeper{client: c}
	c.keepOpen(ctx, k.readStream, func(st *status.Status) {
		k.inStep = false
		detail := identity.Printable(st.Message())
		switch st.Code() {
		case codes.PermissionDenied:
			k.withdraw(Fault{FaultNoRules, detail})
		case codes.DataLoss, codes.ResourceExhausted:
			k.withdraw(Fault{FaultBadRules, detail})
		case codes.Aborted:
			c.update(func(s *State) { s.Rules = Fault{FaultOlderRules, detail} })
		case codes.Unimplemented:
			k.addRevoked(api.Revoked{}) // this agent has no list to wait for
			c.update(func(s *State) { s.Rules = Fault{FaultOldAgent, detail} })
		default:
			reason := FaultRulesDue
			if errors.Is(api.FromStatus(st.Err()), errcode.ErrAgentStopping) {
				reason = FaultAway
			}
			c.update(func(s *State) { s.Rules = Fault{reason, detail} })
		}
	})
}

func (k *ruleKeeper) readStream(ctx context.Context) error {
	c := k.client
	if !c.Await(ctx, func(s *State) bool { return s.Identity == Fault{} }) {
		return ctx.Err()
	}
	a := assembly{id: c.state.Load().ID}
	var revocations delta.Receiver
	stream, err := meshv1.NewMeshClient(c.Conn).WatchRules(ctx,
		&meshv1.WatchRulesRequest{
			SpiffeId: a.id.String(), OnlyRevoked: !c.Inbound,
			TakesRevocations: !c.IgnoresRevocations, ReadsStamps: true, Algorithms: identity.UsableAlgorithms(),
		})
	if err != nil {
		return err
	}
	for {
		part, err := stream.Recv()
		if err != nil {
			return err
		}
		if part.Revocations != nil {
			if d, err := revocations.Add(part.Revocations, time.Now()); err != nil {
				return status.Error(codes.DataLoss, err.Error())
			} else if d != nil {
				k.addRevocations(d)
			}
			continue
		}
		if r := part.Revoked; r != nil {
			k.addRevoked(api.Revoked{IDs: r.Ids, Sequence: r.BundleSequence})
			continue
		}
		set, err := a.add(part)
		if err != nil {
			return status.Error(codes.DataLoss, err.Error())
		}
		if set != nil && !k.offer(*set) {
			return status.Errorf(codes.Aborted, "the agent's intentions (revision %d) are older than the proxy's "+
				"(revision %d), so the proxy keeps its own",
				set.Revision, k.held.Revision)
		}
	}
}

// offer applies a set unless it would undo a change, and reports whether it did. The rule is the agent's: an older set
// may only confirm the same rules, unless the cluster was recovered or made anew with other roots. The proxy checks it
// because a restarted agent may have lost its state. Once the agent has caught up, its order counts.
func (k *ruleKeeper) offer(s ruleSet) bool {
	roots := k.client.state.Load().roots
	sameCluster := shareRoot(k.roots, roots.X509Authorities())
	switch older := s.Before(k.held.Position); {
	case !older:
		k.inStep = true
	case k.inStep || !sameCluster:
		k.inStep, k.held = true, ruleSet{}
	case s.digest != k.held.digest:
		return false
	default:
		s.Position = k.held.Position
	}
	k.roots = roots.X509Authorities()
	k.apply(&s)
	return true
}

// shareRoot reports whether two bundles have a root in common, even if it was extended since.
func shareRoot(before, now []*x509.Certificate) bool {
	return slices.ContainsFunc(before, func(a *x509.Certificate) bool {
		return slices.ContainsFunc(now, func(b *x509.Certificate) bool { return rootcert.Same(a, b) })
	})
}

func (k *ruleKeeper) apply(s *ruleSet) {
	c := k.client
	// After a restart of the members only the position is new. The proxy would check all its connections again.
	same := k.inPlane && s.rules == k.held.rules && s.until.Equal(k.held.until)
	if k.held = *s; s.until.IsZero() {
		k.withdraw(Fault{Reason: FaultNoRoom})
		return
	}
	if !same {
		c.plane.SetRules(c.state.Load().ID, s.rules, s.until)
	}
	k.inPlane = true
	c.update(func(to *State) {
		to.Rules, to.RulesEnds, to.Revision, to.RuleCount = Fault{}, s.until, s.Revision, s.rules.Len()
	})
}

// addRevoked merges the lists, because a restarted agent may have lost its state and reached a member that lags.
func (k *ruleKeeper) addRevoked(answer api.Revoked) {
	if list := k.revoked.Merge(answer); list != k.revoked {
		k.revoked = list
		k.client.plane.SetRevoked(list.IDs)
		k.client.changed.Notify()
	}
}

// addRevocations merges too, unless the cluster was made anew: the old one's revisions would cover its SVIDs.
func (k *ruleKeeper) addRevocations(d *delta.Delta) {
	roots, set := k.client.state.Load().roots, k.revocations
	if d.Whole && (d.Anew || !shareRoot(k.revocationRoots, roots.X509Authorities())) {
		set = nil
	}
	k.revocationRoots = roots.X509Authorities()
	if set = d.Apply(set); set != k.revocations {
		k.revocations = set
		k.client.plane.SetRevocations(set)
	}
}

// withdraw takes the rules from the proxy. Their revision still counts against older sets.
func (k *ruleKeeper) withdraw(f Fault) {
	c := k.client
	k.inPlane = false
	c.plane.SetRules(c.state.Load().ID, nil, time.Time{})
	c.update(func(s *State) { s.Rules, s.RulesEnds, s.RuleCount = f, time.Time{}, 0 })
}
