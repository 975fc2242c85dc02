package simulation

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const taintEndsAll = "after taint --now, no party that is reported as done accepts an earlier authority"

const (
	taintHome    = "taint an aged X.509 authority"
	taintHomeJWT = "taint an aged JWT key"
	taintSite    = "taint a site's aged X.509 authority"
	taintSiteJWT = "taint a site's aged JWT key"
)

// taintFaults take the first round of an aged installation.
var taintFaults = map[string]fault{
	taintHome:    func(w *world, _ *host, _ *rand.Rand) func() { return w.home.taintAged("x509") },
	taintHomeJWT: func(w *world, _ *host, _ *rand.Rand) func() { return w.home.taintAged("jwt") },
	taintSite:    func(w *world, _ *host, _ *rand.Rand) func() { return w.site.taintAged("x509") },
	taintSiteJWT: func(w *world, _ *host, _ *rand.Rand) func() { return w.site.taintAged("jwt") },
}

// taint is an emergency rotation that a cluster has acknowledged.
type taint struct {
	*cluster
	rotation *adminv1.Rotation
	began    time.Time
	signers  []string // the IDs of the authorities that it must end
}

// noteSigner keeps one chain of each X.509 authority. It stands for what an attacker with that key could sign.
func (w *world) noteSigner(chain [][]byte) {
	issuer := w.certificate(nil, chain[1]).Leaf
	w.signed[hex.EncodeToString(issuer.AuthorityKeyId)] = chain
}

// taintNow runs countersign authority taint --now, and notes it for checkTaints.
func (a *admin) taintNow(req *adminv1.RotateRequest) (*taint, error) {
	w, t := a.w, &taint{cluster: a.at.cluster, rotation: &adminv1.Rotation{}, began: time.Now()}
	w.trouble.force()
	a.method = adminv1.Trust_Rotate_FullMethodName
	if err := a.call(req, t.rotation, nil); err != nil {
		return nil, err
	}
	res, err := a.at.admin().ListAuthorities(background, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	t.signers = []string{req.Compromised}
	for _, earlier := range res.Authorities {
		state := identity.AuthorityState(earlier.State)
		mustEnd := state != identity.AuthorityPrepared && state != identity.AuthorityActive
		if earlier.Kind == req.Kind && earlier.Id != req.Compromised && mustEnd {
			t.signers = append(t.signers, earlier.Id)
		}
	}
	w.taints = append(w.taints, t)
	return t, nil
}

// checkTaints compares the reports of taints with the truth. Call it only while the admin is idle, because two calls
// about a rotation wait for each other on a mutex, which stalls virtual time.
func (w *world) checkTaints() {
	w.taints = slices.DeleteFunc(w.taints, func(t *taint) bool { return t.checkReport() == nil })
}

// checkReport fails the run if the report is untrue. It returns an error while the report may yet say more.
func (t *taint) checkReport() error {
	w := t.w
	res, err := adminv1.NewTrustClient(oneOf(w.rand, t.members...)).GetRotation(background,
		&adminv1.RotationRequest{Kind: t.rotation.Kind, Holders: true})
	if !t.began.After(w.rewound) || !t.began.After(w.rolledBack) {
		return nil
	}
	if len(res.GetRotations()) == 0 {
		return fmt.Errorf("the taint has no report (error: %v)", err)
	}
	r := res.Rotations[0]
	if !proto.Equal(r.StartedAt, t.rotation.StartedAt) {
		return nil // the report is about a later rotation
	}
	if r.Phase != "done" {
		return fmt.Errorf("the taint is in phase %s, want done: %s%v", r.Phase, r.Problem, r.Gate)
	}
	if t.upstream != nil { // a site sees only the bundle of home, which is still on its way to the agents there
		w.sleep(time.Second)
	}
	var pending error
	for kind, nodes := range t.parties() {
		// Another cluster goes on accepting an X.509 authority whose root stays, and the report must say so.
		follows := kind == "agent" || r.Kind == "jwt" || (t.company == nil && t.upstream == nil)
		for _, n := range nodes {
			if reportsAsDone(r.Holders, kind, n) {
				t.checkRefusedBy(n)
			} else if follows {
				pending = fmt.Errorf("the report does not call %s done: %v", n.name, r.Holders)
			}
		}
	}
	return pending
}

// parties returns the nodes that a report speaks for, by the kind of holder. It leaves out banned and evicted agents.
func (t *taint) parties() map[string][]*node {
	w := t.w
	home := slices.DeleteFunc(slices.Clone(w.nodes), func(n *node) bool {
		return !w.model.must(nodeFact(n.name), period{from: t.began}, present)
	})
	switch {
	case w.site == nil:
		return map[string][]*node{"agent": home}
	case t.cluster == w.home:
		return map[string][]*node{"agent": home, "downstream cluster": {w.site.workload.node}}
	}
	return map[string][]*node{"agent": {w.site.workload.node}, "upstream cluster": home}
}

// reportsAsDone reports whether every row that may stand for the node says "has it". Most agents are only counted, in
// rows whose name is in brackets.
func reportsAsDone(holders []*adminv1.TrustHolder, kind string, n *node) (done bool) {
	for _, h := range holders {
		anotherAgent := h.Kind == "agent" && h.Name != n.id && h.Name[0] != '('
		if h.Kind != kind || anotherAgent {
			continue
		}
		if h.State != "has it" {
			return false
		}
		done = true
	}
	return done
}

func (t *taint) checkRefusedBy(n *node) {
	for i, id := range t.signers {
		accepts, known := n.acceptsAuthority(t.rotation.Kind, id)
		switch {
		case accepts && i == 0:
			t.w.check(taintEndsAll, fmt.Errorf("%s accepts the tainted %s authority %s", n.name, t.rotation.Kind, id))
		case accepts:
			t.w.check(taintEndsAll, fmt.Errorf("%s accepts the earlier %s authority %s", n.name, t.rotation.Kind, id))
		case known && i > 0:
			t.w.seen["earlier authorities refused"]++
		}
	}
}

// acceptsAuthority judges as a proxy on the node would, by the agent's bundle and its list of revoked authorities.
func (n *node) acceptsAuthority(kind, id string) (accepts, known bool) {
	if n.run == nil {
		return false, false
	}
	_, bundle := n.run.Own()
	revoked, _ := n.run.Relay().Revoked()
	if bundle == nil || revoked == nil {
		return false, false
	}
	if kind == "jwt" {
		return bundle.JWT[id] != nil, true
	}
	w, chain := n.w, n.w.signed[id]
	if chain == nil {
		return false, false
	}
	isRevoked := func(der []byte) bool {
		return slices.Contains(revoked.IDs, hex.EncodeToString(w.certificate(nil, der).Leaf.AuthorityKeyId))
	}
	whileValid := w.certificate(nil, chain...).Leaf.NotAfter.Add(-time.Second)
	return w.verifyChain(chain, bundle.X509, whileValid) == nil && !slices.ContainsFunc(chain, isRevoked), true
}

// taintAged taints a healthy cluster's authority, and waits for the end. The members are judged by a credential of the
// authority before it, which outlasts the taint.
func (c *cluster) taintAged(kind string) (undo func()) {
	w := c.w
	defer w.occupyAdmin()()
	a, stolen := w.newAdmin(c.intact(), 0), []*loot{c.mintLasting(kind)}
	if kind == "x509" && (c.company != nil || c.upstream != nil) {
		c.renew()
	} else {
		c.replaceByHand(kind)
	}
	w.sleep(atOnce)
	stolen = append(stolen, c.mintLasting(kind))
	expect := func(invariant string, want bool) {
		for _, h := range c.members {
			for _, l := range stolen {
				if got := w.logInAtVault(h, l); got != want {
					w.check(invariant, fmt.Errorf("%s admits %s: %t, want %t", h.name, l, got, want))
				}
			}
		}
	}
	expect(available, true)
	t, err := a.taintNow(&adminv1.RotateRequest{
		Kind: kind, Compromised: a.activeAuthority(kind), UseDeadline: durationpb.New(15 * time.Second),
	})
	w.must(err)
	w.check(available, w.await(recoveryTime, t.checkReport))
	expect(taintEndsAll, false)
	if w.site != nil {
		w.site.followed = true
	}
	return func() {}
}

// logInAtVault is like tryVault, but keeps no token.
func (w *world) logInAtVault(h *host, l *loot) bool {
	if l.cert == nil {
		return w.tryVault(h, l)
	}
	return w.callVault(h, l, http.MethodPost, "auth/cert/login", new(struct{}))
}

func (c *cluster) mintLasting(kind string) *loot {
	w, at, ttl := c.w, adminv1.NewMintClient(c.intact()), durationpb.New(10*time.Minute)
	l := &loot{id: siteWorkloadID, obtained: time.Now()}
	if kind == "jwt" {
		res, err := at.MintJWT(background,
			&adminv1.MintJWTRequest{SpiffeId: l.id, Audience: []string{vaultAudience}, Ttl: ttl})
		w.must(err)
		l.kind, l.bearer = jwtSVID, res.Token
		return l
	}
	key := w.newKey()
	res, err := at.MintX509(background, &adminv1.MintX509Request{SpiffeId: l.id, PublicKey: w.publicKey(key), Ttl: ttl})
	w.must(err)
	w.noteSigner(res.Chain)
	l.kind, l.cert = workloadSVID, w.certificate(key, res.Chain...)
	return l
}
