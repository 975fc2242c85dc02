package simulation

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// The invariants.
const (
	denied      = "nobody gets what the model denies"
	available   = "entitled workloads are served"
	audited     = "what was handed out is in an audit log"
	noLostWrite = "no acknowledged write is lost"
	scoped      = "a scoped admin changes nothing outside its scope"
	ascending   = "no published sequence goes back"
	reported    = "check reports what is wrong"
	freshKeys   = "no key is certified a second time"
	economical  = "only what changed is signed or sent"
)

const (
	// atOnce is how long a change may take to be in effect while nothing is wrong. An agent that hears of changed
	// entries waits up to 10 s for a member's confirmation, and a workload asks again 2 s after a refusal.
	atOnce = 15 * time.Second
	// failoverTime is how long the others may need to serve without one member: raft's own simulation allows a minute.
	failoverTime = time.Minute
	// recoveryTime is how long everything may need once all faults have ended. That includes an SVID's renewal.
	recoveryTime = failoverTime + maxStaleness + x509TTL
)

// trouble is what has gone wrong since the cluster last recovered. It decides which promises hold, and how soon.
type trouble struct {
	since   time.Time // zero: nothing has
	members map[*host]bool
	nodes   map[*node]bool
	outage  bool          // the healthy members may be unable to serve
	damaged bool          // a member has lost its data or its vote, which may happen only to one
	skew    time.Duration // of the one wrong clock
	// These outlast a recovery while a rotation is under way.
	trustChanged bool
	tainted      bool // agents may withdraw the SVIDs of an authority
	forced       bool // a rotation has not waited for everybody, or authorities were lost
}

func (t *trouble) begin() *trouble {
	if t.since.IsZero() {
		t.since, t.members, t.nodes = time.Now(), map[*host]bool{}, map[*node]bool{}
	}
	return t
}

func (t *trouble) sicken(h *host) {
	t.begin().members[h] = true
	t.outage = t.outage || len(t.members) > (members-1)/2
}

// damage reports whether the cluster can afford to lose the member.
func (t *trouble) damage(h *host) bool {
	if t.damaged {
		return false
	}
	t.sicken(h)
	t.damaged = true
	return true
}

func (t *trouble) force() { t.begin().forced, t.outage, t.trustChanged = true, true, true }

func (t *trouble) none() bool { return t.since.IsZero() }

// horizon returns the earliest time whose state may still be in effect, for something that lasts as long as life after
// a member has decided on it. docs/reference/threat-model.md: a member that is cut off goes on for max_staleness, and a
// node that is cut off serves what it has until that expires.
func (t *trouble) horizon(life time.Duration) time.Time {
	if t.none() {
		return time.Now().Add(-atOnce)
	}
	earliest := time.Now().Add(-maxStaleness - life - t.skew)
	if t.since.After(earliest) {
		earliest = t.since
	}
	return earliest.Add(-atOnce)
}

// probe tries what a workload can get, and compares that with the model during p.
type probe struct {
	every time.Duration
	life  time.Duration // for how long the answer may be kept
	try   func(p period) (tooMuch, tooLittle error)
}

// probes returns those of all workloads, and of the other clients that the plan has.
func (w *world) probes() (all []probe) {
	for _, x := range w.workloads {
		add := func(every, life time.Duration, try func(*workload, period) (error, error)) {
			all = append(all, probe{every, life, func(p period) (error, error) { return try(x, p) }})
		}
		if x.node == nil {
			add(20*time.Second, 0, w.probeAgentless)
			continue
		}
		add(time.Second, x509TTL, w.probeSVIDs)
		add(time.Second, x509TTL, w.probePartner)
		add(3*time.Second, x509TTL, w.probeRules)
		add(7*time.Second, jwtTTL, w.probeJWTs)
		add(7*time.Second, 0, w.probeSecrets)
		if w.plan.has(revocations) {
			add(5*time.Second, x509TTL, w.probeRevocations)
		}
		if w.plan.has(leases) {
			add(11*time.Second, 0, w.probeLogin)
		}
	}
	if w.plan.has(logins) {
		all = append(all, probe{20 * time.Second, 0, w.probePerson})
	}
	if w.plan.has(accounts) {
		all = append(all, probe{30 * time.Second, 0, w.probeACME})
	}
	return all
}

// watchWorkloads checks for the whole run that no workload gets too much, and while nothing is wrong, too little.
func (w *world) watchWorkloads() {
	for _, x := range w.workloads {
		if x.node != nil {
			w.spawn(func() { w.watchExplanations(x) })
		}
	}
	for _, p := range w.probes() {
		w.spawn(func() {
			for ; ; w.sleep(p.every) {
				calm := w.trouble.none()
				tooMuch, tooLittle := p.try(period{from: w.trouble.horizon(p.life)})
				if w.check(denied, tooMuch); calm && w.trouble.none() {
					w.check(available, tooLittle)
				}
			}
		})
	}
	for ; ; w.sleep(time.Second) {
		if w.check(available, w.checkUninterrupted()); w.trouble.none() {
			w.check(denied, w.checkLogins(period{from: w.trouble.horizon(0)}))
		}
		if t := &w.trouble; !t.forced && t.skew == 0 && !w.rewound.After(w.recovered) {
			w.check(available, w.checkPeers(period{from: w.recovered}))
		}
	}
}

// checkUninterrupted requires that no SVID runs out while a majority is healthy. After a change of the entries an agent
// gives up SVIDs that no member confirms in time, so the promise is only for entries that have not changed.
// continuity_test.go checks it for the steps of an admin.
func (w *world) checkUninterrupted() error {
	t := &w.trouble
	p := period{from: t.since.Add(-atOnce)}
	if t.none() || t.outage || w.model.changed("entry ", p) {
		return nil
	}
	for _, x := range w.workloads {
		if x.node != nil && !t.nodes[x.node] {
			if _, tooLittle := w.probeSVIDs(x, p); tooLittle != nil {
				return fmt.Errorf("although a majority is healthy, %w", tooLittle)
			}
		}
	}
	return nil
}

// svids returns those of the workload that have not expired.
func (x *workload) svids() (live []identity.X509SVID) {
	if x.update == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(x.update.SVIDs), func(s identity.X509SVID) bool {
		return !time.Now().Before(s.NotAfter)
	})
}

// bundleOf returns the bundle that the workload has of a trust domain, or nil.
func (x *workload) bundleOf(c *cluster) *identity.Bundle {
	if len(x.svids()) == 0 {
		return nil
	}
	return x.update.Bundles[c.td]
}

// compare compares the identities that a workload has got with those that it may and must have.
func (w *world) compare(x *workload, what string, got []string, refusal error, p period) (tooMuch, tooLittle error) {
	for _, id := range got {
		if !w.model.mayHave(x.subject, id, p) {
			tooMuch = fmt.Errorf("%s has %s for %s", x.name, what, id)
		}
	}
	for _, id := range w.model.identities(x.subject, p, w.model.mustHave) {
		if !slices.Contains(got, id) {
			tooLittle = fmt.Errorf("%s lacks %s for %s (last refusal: %v)", x.name, what, id, refusal)
		}
	}
	return tooMuch, tooLittle
}

func (w *world) probeSVIDs(x *workload, p period) (tooMuch, tooLittle error) {
	var got []string
	for _, s := range x.svids() {
		got = append(got, s.ID.String())
		if err := w.checkReplaced(x, string(s.Chain[0]), p); err != nil {
			return err, nil
		}
	}
	return w.compare(x, "an X.509-SVID", got, x.refusal, p)
}

// verification is a pair that has been verified. Bundles do not change.
type verification struct {
	leaf   *byte
	bundle *identity.Bundle
}

// verify verifies one workload's SVIDs with a bundle, as another workload would.
func (w *world) verify(x *workload, by string, b *identity.Bundle) error {
	for _, s := range x.svids() {
		if pair := (verification{&s.Chain[0][0], b}); !w.verified[pair] {
			if err := w.verifyChain(s.Chain, b.X509, time.Now()); err != nil {
				return fmt.Errorf("%s cannot verify the SVID of %s for %s: %w", by, x.name, s.ID, err)
			}
			w.verified[pair] = true
		}
	}
	return nil
}

func (w *world) verifyChain(chain, roots [][]byte, at time.Time) error {
	_, err := w.certificate(nil, chain...).Leaf.Verify(x509.VerifyOptions{
		Roots: w.pool(roots), Intermediates: w.pool(chain[1:]), CurrentTime: at,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	return err
}

func (w *world) pool(certificates [][]byte) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, der := range certificates {
		pool.AddCert(w.certificate(nil, der).Leaf)
	}
	return pool
}

// peers returns the workloads that have an SVID, and whose agents were admitted throughout p.
func (w *world) peers(p period) []*workload {
	return slices.DeleteFunc(slices.Clone(w.workloads), func(x *workload) bool {
		return len(x.svids()) == 0 || !w.model.must(x.proof, p, present)
	})
}

// checkPeers requires that all workloads verify each other. A rotation promises that under every fault.
func (w *world) checkPeers(p period) error {
	peers := w.peers(p)
	for _, x := range peers {
		for _, by := range peers {
			if err := w.verify(x, by.name, by.bundleOf(w.home)); err != nil {
				return err
			}
		}
	}
	return nil
}

// probePartner checks the federation in both directions.
func (w *world) probePartner(x *workload, p period) (tooMuch, tooLittle error) {
	if w.partner == nil {
		return nil, nil
	}
	other, may, must := w.partnersWorkload, false, false
	for _, id := range ids {
		may = may || w.model.may(entryFact(x.name, id), p, federated)
		must = must || w.model.must(entryFact(x.name, id), p, federated) && w.model.mustHave(x.subject, id, p)
	}
	theirs, ours := x.bundleOf(w.partner), other.bundleOf(w.home)
	if theirs != nil && (!may || w.model.must(federationFact, p, "")) {
		tooMuch = fmt.Errorf("%s trusts the partner", x.name)
	}
	switch {
	case ours == nil:
		return tooMuch, fmt.Errorf("the partner's workload lacks our bundle (last refusal: %v)", other.refusal)
	case !must || !w.model.must(federationFact, p, present):
	case theirs == nil:
		return tooMuch, fmt.Errorf("%s lacks the partner's bundle", x.name)
	default:
		tooLittle = w.verify(other, x.name, theirs)
	}
	if w.model.must(x.proof, p, present) {
		tooLittle = errors.Join(tooLittle, w.verify(x, "the partner", ours))
	}
	return tooMuch, tooLittle
}

// probeRules decides on connections to a workload with the rules that its proxy would get.
func (w *world) probeRules(x *workload, p period) (tooMuch, tooLittle error) {
	for _, svid := range x.svids() {
		to := svid.ID.String()
		if !slices.Contains(ids, to) {
			continue
		}
		asking := x.asking[to]
		if time.Since(asking.to) > 5*time.Second {
			asking.from = time.Now()
		}
		x.asking[to] = period{asking.from, time.Now()}
		rules, _, err := x.node.run.Relay().Rules(&svid)
		if rules == nil || !time.Now().Before(rules.ValidUntil) {
			// The agent fetches them when a proxy first asks.
			if w.model.mustHave(x.subject, to, p) && asking.from.Before(p.from) {
				tooLittle = fmt.Errorf("%s lacks the rules for %s: %v", x.name, to, err)
			}
			continue
		}
		// Members stop updating the rules of an ID whose last SVID they no longer accept. If a workload gets that ID
		// again while the rules are valid, its proxy has them until the member answers.
		mayBe := p
		if time.Since(asking.from) < time.Second {
			mayBe.from = p.from.Add(-x509TTL)
		}
		set := w.parseRules(rules.Parts)
		for _, from := range ids {
			allowed := set.Decide(intention.Query{From: from, To: to}, time.Now()).Verdict == intention.Allowed
			if allowed && !w.model.mayConnect(from, to, mayBe) {
				tooMuch = fmt.Errorf("the rules of %s let %s connect to %s", x.name, from, to)
			}
			if !allowed && w.model.mustConnect(from, to, mayBe) && w.model.mustHave(x.subject, to, p) {
				tooLittle = fmt.Errorf("the rules of %s do not let %s connect to %s", x.name, from, to)
			}
		}
	}
	return tooMuch, tooLittle
}

func (w *world) parseRules(parts [][]byte) *intention.Set {
	var rules []*identity.Intention
	for _, part := range parts {
		var set meshv1.RuleSet
		w.must(proto.Unmarshal(part, &set))
		for _, r := range set.Rules {
			rules = append(rules, new(api.IntentionFromWire(r)))
		}
	}
	return intention.NewSet(rules)
}

var errNoAgent = errors.New("the agent does not run")

// askAgent gives up the turn for a call of the workload's agent.
func (w *world) askAgent(x *workload, ask func(context.Context, *agentRun) error) (err error) {
	r := x.node.run
	if r == nil {
		return errNoAgent
	}
	ctx, cancel := context.WithTimeout(r.ctx, callTimeout)
	defer cancel()
	if w.outside(func() { err = ask(ctx, r) }); x.node.run != r {
		return errNoAgent
	}
	return err
}

func (w *world) probeJWTs(x *workload, p period) (tooMuch, tooLittle error) {
	var tokens []identity.JWTSVID
	err := w.askAgent(x, func(ctx context.Context, r *agentRun) (err error) {
		tokens, err = r.FetchJWT(ctx, x.attest, []string{vaultAudience}, spiffeid.ID{})
		return err
	})
	var got []string
	var unverified error
	for _, t := range tokens {
		if err == nil {
			got = append(got, t.ID.String())
			w.stealJWT(x, t.ID.String(), t.Token, t.ExpiresAt)
			if err := w.checkReplaced(x, t.Token, p); err != nil {
				return err, nil
			}
			unverified = errors.Join(unverified, w.verifyJWT(x, t.Token, p))
		}
	}
	tooMuch, tooLittle = w.compare(x, "a JWT-SVID", got, err, p)
	return tooMuch, errors.Join(tooLittle, unverified)
}

// verifyJWT requires that all peers have the key that has signed a token.
func (w *world) verifyJWT(x *workload, token string, p period) error {
	signed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.ES256})
	w.must(err)
	for _, by := range w.peers(p) {
		if by.bundleOf(w.home).JWT[signed.Signatures[0].Header.KeyID] == nil && w.model.must(x.proof, p, present) {
			return fmt.Errorf("%s lacks the key of a JWT-SVID of %s", by.name, x.name)
		}
	}
	return nil
}

func (w *world) readSecret(x *workload, req *secretv1.ReadSecretRequest) (res *secretv1.ReadSecretResponse, err error) {
	err = w.askAgent(x, func(ctx context.Context, r *agentRun) error {
		return r.Ask(ctx, x.attest, 0, false, 0,
			func(ctx context.Context, conn grpc.ClientConnInterface, e *workloadv1.Evidence) (_ uint64, err error) {
				req.Evidence = e
				res, err = secretv1.NewBrokerClient(conn).ReadSecret(ctx, req)
				return res.GetRevision(), err
			})
	})
	return res, err
}

func (w *world) probeSecrets(x *workload, p period) (tooMuch, tooLittle error) {
	for _, name := range secretNames {
		res, err := w.readSecret(x, &secretv1.ReadSecretRequest{Get: &secretv1.GetRequest{Name: name}})
		if s := res.GetSecret(); err == nil && s != nil {
			w.ledger.handOut(secretRead(name, s.Version))
			w.seen["secrets read"]++
			w.checkDenialHolds(x, name, p)
			if !w.model.mayRead(x.subject, name, p) || !w.model.may(secretFact(name), p, string(s.Value)) {
				tooMuch = fmt.Errorf("%s reads %s from %s", x.name, s.Value, name)
			}
		} else if w.model.mustRead(x.subject, name, p) {
			tooLittle = fmt.Errorf("%s cannot read %s: %v %v", x.name, name, err, res.GetRefused())
		}
	}
	return tooMuch, tooLittle
}

// probeAgentless shows the workload's token to a member. It asks again if the member is unavailable, which it is for a
// moment after its verifiers have changed.
func (w *world) probeAgentless(x *workload, p period) (tooMuch, tooLittle error) {
	conn, key := w.visit(oneOf(w.rand, w.home.members...), nil, "h2"), w.newKey()
	defer w.hangUp(conn)
	for again := true; ; again = false {
		res, err := workloadv1.NewWorkloadClient(conn).IssueX509(background, &workloadv1.IssueX509Request{
			Requests: []*workloadv1.X509Request{
				{Evidence: &workloadv1.Evidence{Token: x.token()}, PublicKey: w.publicKey(key)},
			},
		})
		var got []string
		for _, r := range res.GetResults() {
			if r.Error != nil {
				err = status.Error(codes.Code(r.Error.Code), r.Error.Message)
			}
			for _, s := range r.Svids {
				got = append(got, s.SpiffeId)
				w.stealSVID(x, w.certificate(key, slices.Concat([][]byte{s.Leaf}, res.IssuerChain)...))
			}
		}
		if !again || status.Code(err) != codes.Unavailable {
			return w.compare(x, "an X.509-SVID", got, err, p)
		}
		w.sleep(time.Second)
	}
}

// checkBundle requires that a workload has exactly the authorities that a cluster has now.
func checkBundle(x *workload, c *cluster) error {
	b := x.bundleOf(c)
	if b == nil {
		return nil
	}
	got, want := map[string]bool{}, map[string]bool{}
	for _, root := range c.bundle.X509Authorities {
		want[string(root)] = true
	}
	for _, key := range c.bundle.JwtAuthorities {
		want[key.Kid] = true
	}
	for _, root := range b.X509 {
		got[string(root)] = true
	}
	for kid := range b.JWT {
		got[kid] = true
	}
	if !maps.Equal(got, want) {
		return fmt.Errorf("%s has other authorities of %s (sequence %d) than its members (%d)", x.name, c.td,
			b.Sequence, c.bundle.Sequence)
	}
	return nil
}
