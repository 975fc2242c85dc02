package simulation

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/secrets"
)

const (
	fetchEvery = 3 * time.Second
	// patience is how long a client waits for its agent, which may have to try every member.
	patience = 30 * time.Second
)

// client is a program that keeps using its agent. continuity_test.go judges each answer.
type client struct {
	*node
	label   string
	attest  attestor.Func
	process *workload   // nil for a pod
	pod     *runningPod // nil for a process
	volume  string      // of the pod

	views   []*view   // the oldest first
	holding *holding  // nil until its first SVID
	seen    time.Time // when its agent last showed it X.509-SVIDs
	lostID  time.Time // when they last lacked an ID that it had before
	lacked  time.Time // when its agent last served it none
	stepped chan struct{}
}

// startClients gives each process a client. Each pod gets one volume with open streams and one without, because an
// agent renews only the former by itself.
func (w *world) startClients() {
	add := func(c *client, streams bool) {
		c.stepped = make(chan struct{}, 1)
		w.clients = append(w.clients, c)
		c.noteView()

		w.spawn(c.keepFetching)
		if streams {
			w.spawn(c.followSVIDs)
			w.spawn(c.followSecrets)
		}
	}

	for _, x := range w.workloads {
		if x.node != nil {
			add(&client{node: x.node, label: x.name, attest: x.attest, process: x}, true)
		}
	}
	for _, p := range w.kube.pods {
		volumes := []string{"streamed", "fetched"}
		if p.at.sidecarOf != nil { // it has only one socket
			volumes = volumes[:1]
		}
		for _, volume := range volumes {
			label := "the pod " + p.name + "/" + volume
			c := &client{node: p.at, label: label, attest: w.kube.volume(p, volume), pod: p, volume: volume}
			add(c, volume == "streamed")
		}
	}
}

// call gives up the turn for a call of the agent. It reports whether that run of the agent has outlasted the call.
func (c *client) call(r *agentRun, f func(context.Context)) bool {
	ctx, cancel := context.WithTimeout(r.ctx, patience)
	defer cancel()
	c.w.outside(func() { f(ctx) })
	return c.run == r
}

// keepFetching asks for everything every few seconds, and also right after each step.
func (c *client) keepFetching() {
	x509s, jwts, values := c.newUse("an X.509-SVID"), c.newUse("a JWT-SVID"), c.newUse("the secret")
	var last *agentRun
	for turn := 0; ; turn++ {
		c.w.outside(func() {
			select {
			case <-c.stepped:
			case <-time.After(fetchEvery):
			}
		})
		r := c.run
		if r == nil {
			continue
		}
		if r != last { // an agent saves only X.509-SVIDs
			clear(jwts.held)
			clear(values.held)
		}
		last = r

		c.fetchX509(r, x509s)
		c.fetchJWT(r, jwts)
		c.fetchSecret(r, values, secretNames[turn%len(secretNames)])
	}
}

func (c *client) fetchX509(r *agentRun, u *use) {
	var update *identity.Update
	var err error
	began := time.Now()
	if c.call(r, func(ctx context.Context) { update, err = r.Current(ctx, c.attest) }) {
		u.judgeX509(update, err, began, noticeTime)
	}
}

func (c *client) fetchJWT(r *agentRun, u *use) {
	var tokens []identity.JWTSVID
	var err error
	began := time.Now()
	fetch := func(ctx context.Context) { tokens, err = r.FetchJWT(ctx, c.attest, []string{"db"}, spiffeid.ID{}) }
	if !c.call(r, fetch) {
		return
	}

	var got []string
	for _, t := range tokens {
		got = append(got, t.ID.String())
		c.forbidGrant(u.what, began, noticeTime, fmt.Sprint(t.ID), func(g grant) bool {
			return g.id == t.ID.String() && g.hint == t.Hint
		})
	}
	u.requireIDs(got, err, began)

	if err == nil {
		clear(u.held)
	}
	for _, t := range tokens {
		u.hold(t.ID.String(), t.ExpiresAt)
	}
}

func (c *client) fetchSecret(r *agentRun, u *use, name string) {
	var value string
	var err error
	began := time.Now()
	if !c.call(r, func(ctx context.Context) {
		s, failure := r.secrets.Get(ctx, c.attest, name, 0)
		value, err = string(s.GetValue()), failure
	}) {
		return
	}

	if err != nil {
		u.requireSecret(name, err, began)
		return
	}
	c.forbidSecret(name, value, began, noticeTime, false)
	u.holdSecret(name)
}

// repeat calls follow again whenever it returns, while the agent runs.
func (c *client) repeat(follow func(*agentRun)) {
	for ; ; c.w.sleep(time.Second) {
		if c.run != nil {
			follow(c.run)
		}
	}
}

// everySecond calls check for the rest of the run.
func (c *client) everySecond(check func()) {
	c.w.spawn(func() {
		for ; ; c.w.sleep(time.Second) {
			check()
		}
	})
}

func (c *client) followSVIDs() {
	u := c.newUse("a streamed X.509-SVID")
	var update *identity.Update
	var from *agentRun
	judge := func() {
		if update != nil && c.run == from {
			u.judgeX509(update, nil, time.Now(), atOnce)
		}
	}
	c.everySecond(judge)

	c.repeat(func(r *agentRun) {
		var err error
		c.w.outside(func() {
			err = r.Updates(r.ctx, c.attest, func(next *identity.Update) error {
				c.w.inside(func() {
					update, from = next, r
					judge()
				})
				return nil
			})
		})
		update = nil
		if c.run == r {
			u.judgeX509(nil, fmt.Errorf("its stream has ended: %w", err), time.Now(), atOnce)
		}
	})
}

// followSecrets keeps the secrets as the files of a volume are kept. They outlast a restart of the agent.
func (c *client) followSecrets() {
	var items []secrets.Item
	for _, name := range secretNames {
		items = append(items, secrets.Item{Selector: secrets.Selector{Name: name}, Key: name})
	}
	u, files := c.newUse("the file of"), secrets.NewSet(items)
	if c.sidecarOf != nil {
		u.slack = sidecarPoll
	}
	var fedBy *agentRun
	judge := func() {
		files.Expire()
		for _, name := range secretNames {
			switch value, ok := files.Values()[name]; {
			case c.run == nil || c.run != fedBy:
			case !ok:
				u.requireSecret(name, files.Why(name), time.Now())
			default:
				c.forbidSecret(name, string(value), time.Now(), atOnce+u.slack, true)
				u.holdSecret(name)
			}
		}
	}
	c.everySecond(judge)

	c.repeat(func(r *agentRun) {
		identities := func(ctx context.Context, send func(*identity.Update) error) error {
			return r.Updates(ctx, c.attest, send)
		}
		take := func(changed []secrets.State) error {
			c.w.inside(func() {
				if c.run != r {
					return
				}
				for _, s := range changed {
					files.Apply(s)
				}
				judge()
				fedBy = r
			})
			return nil
		}

		var err error
		req := files.Request()
		c.w.outside(func() { err = r.secrets.Watch(r.ctx, c.attest, identities, req, take) })
		if c.run == r {
			files.Fail(err)
			fedBy = r
		}
	})
}

// judgeX509 takes an update, or the error that has come instead.
func (u *use) judgeX509(update *identity.Update, err error, began time.Time, allowed time.Duration) {
	c := u.client
	if err != nil {
		c.lacked = time.Now()
		u.requireIDs(nil, err, began)
		return
	}

	var got []string
	for _, s := range update.SVIDs {
		if time.Now().Before(s.NotAfter) {
			shown := c.w.grantOf(s)
			got = append(got, shown.id)
			c.forbidGrant(u.what, began, allowed, fmt.Sprintf("%+v", shown), shown.looksLike)
		}
	}
	if p := c.w.partner; p != nil && update.Bundles[p.td] != nil {
		c.forbidPartner(began, allowed)
	}
	u.requireIDs(got, errors.New("it is not among the others"), began)

	c.receive(update.SVIDs)
	clear(u.held)
	for _, s := range update.SVIDs {
		u.hold(s.ID.String(), s.NotAfter)
	}
}

func (w *world) grantOf(s identity.X509SVID) grant {
	g := grant{id: s.ID.String(), hint: s.Hint, federated: len(s.FederatesWith) > 0}
	if names := w.certificate(nil, s.Chain[0]).Leaf.DNSNames; len(names) > 0 {
		g.dnsName = names[0]
	}
	return g
}

// looksLike compares only what an SVID shows.
func (g grant) looksLike(other grant) bool {
	g.hidden = other.hidden
	return g == other
}

// receive notes the client's X.509-SVIDs, and finds the view under which they were issued.
func (c *client) receive(svids []identity.X509SVID) {
	c.seen = time.Now()
	sameLeaf := func(a, b identity.X509SVID) bool { return bytes.Equal(a.Chain[0], b.Chain[0]) }
	if h := c.holding; h != nil && slices.EqualFunc(unexpired(h.svids), unexpired(svids), sameLeaf) {
		return
	}

	before := c.holding
	c.holding = &holding{svids: svids, since: time.Now()}
	if before != nil {
		lost := lostIDs(before.svids, svids)
		if len(lost) > 0 {
			c.lostID = time.Now()
		}
		isKept := func(s identity.X509SVID) bool {
			return slices.ContainsFunc(before.svids, func(had identity.X509SVID) bool { return sameLeaf(had, s) })
		}
		if slices.ContainsFunc(svids, isKept) {
			c.holding.ended = slices.Concat(before.ended, lost)
		}

		// The agent drops ended SVIDs by itself, so that does not show that a member has confirmed the others.
		onlyDropped := sameLeaf(before.svids[0], svids[0]) && len(slices.DeleteFunc(slices.Clone(svids), isKept)) == 0
		if onlyDropped && c.keeps(heldItem{holding: before, expires: svids[0].NotAfter}) == nil {
			return
		}
	}

	var shown []grant
	for _, s := range svids {
		shown = append(shown, c.w.grantOf(s))
	}
	if c.process != nil {
		slices.SortFunc(shown, func(a, b grant) int { return slices.Index(ids, a.id) - slices.Index(ids, b.id) })
	}

	for _, v := range c.viewsSince(time.Now().Add(-atOnce)) {
		if slices.EqualFunc(shown, v.grants, grant.looksLike) {
			c.holding.basis = v
		}
	}
}

// lostIDs returns the IDs of the earlier SVIDs that none of svids has.
func lostIDs(earlier, svids []identity.X509SVID) (lost []string) {
	for _, had := range earlier {
		if !slices.ContainsFunc(svids, func(s identity.X509SVID) bool { return s.ID == had.ID }) {
			lost = append(lost, had.ID.String())
		}
	}
	return lost
}

func unexpired(svids []identity.X509SVID) []identity.X509SVID {
	return slices.DeleteFunc(slices.Clone(svids), func(s identity.X509SVID) bool {
		return !time.Now().Before(s.NotAfter)
	})
}
