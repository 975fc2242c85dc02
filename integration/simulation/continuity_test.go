package simulation

import (
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// What the model grants both before and after a step is served throughout, and what it no longer grants stops.
//
// While a member can issue, a client must get all that it is granted. While none can, it must keep what it holds until
// that expires, unless a step changes one of its identities, or takes away one that programs choose.
const (
	keptThroughout = "what is held and still granted is served throughout"
	servedAlways   = "what is granted is served while a member can issue"
	stops          = "what is no longer granted stops"
)

const (
	// noticeTime is how long an agent may hand out to new callers what a step has taken away. A stream has atOnce.
	noticeTime = 3 * time.Second
	// renewalTime is how long the agent may need to find a member again after none could issue. It is the least that is
	// left of an SVID when its renewal becomes due.
	renewalTime = jwtTTL / 2
)

// view is what the model grants a client during a period. While a step is under way, two views overlap.
type view struct {
	period
	grants     []grant
	relabelled []grant // what a pod would get with other labels
	circumstances
}

// circumstances limit what is promised.
type circumstances struct {
	troubled bool // a member is sick, so issuance and changes may take long
	tainted  bool // an authority is, or will be
	unknown  bool // a step was forced or has lost its answer, or an evicted agent may have returned
}

// holding is a set of X.509-SVIDs that a client has got.
type holding struct {
	svids []identity.X509SVID
	since time.Time
	ended []string // the IDs of SVIDs that have ended, although their key may still be in svids
	basis *view    // that gives exactly these; nil if none does, as during a block
}

// use is one way in which a client uses its agent.
type use struct {
	*client
	what  string
	held  map[string]heldItem // by the SPIFFE ID, or by the secret's name
	slack time.Duration       // how much later than others it may hear of a change
}

// heldItem is something that the agent has served, and the X.509-SVIDs that the client had then.
type heldItem struct {
	*holding
	served, expires time.Time
	restsOn         []string // of a secret: the IDs that the client must keep
}

func (c *client) newUse(what string) *use {
	return &use{client: c, what: what, held: map[string]heldItem{}}
}

func (u *use) hold(item string, expires time.Time) {
	if u.holding != nil {
		u.held[item] = heldItem{holding: u.holding, served: time.Now(), expires: expires}
	}
}

// holdSecret notes a secret, which rests on an ID that may read it. The agent knows of those only from a member's last
// answer. If no ID has certainly been allowed since then, the secret rests on all, unless one was lost meanwhile.
func (u *use) holdSecret(name string) {
	if u.holding == nil {
		return
	}

	m, now := u.w.model, time.Now()
	sinceAnswer := u.inEffect(now.Add(-patience), atOnce)
	if k := u.w.kube; u.process == nil && k.obstacles.since(sinceAnswer.from.Add(-renewalTime)) {
		sinceAnswer.from = slices.MinFunc(
			[]time.Time{sinceAnswer.from, k.obstacles.began.Add(-atOnce)}, time.Time.Compare)
	}
	isReader := func(s identity.X509SVID) bool {
		id := s.ID.String()
		unsure := func(v *view) bool { return v.troubled || !slices.Contains(idsOf(v.grants), id) }
		return m.hasPolicy(m.must, allow, name, []string{id}, sinceAnswer) &&
			!slices.ContainsFunc(u.viewsSince(sinceAnswer.from), unsure)
	}

	needed := u.holding.svids
	if i := slices.IndexFunc(needed, isReader); i >= 0 {
		needed = needed[i : i+1]
	} else if u.lostID.After(sinceAnswer.from) {
		delete(u.held, name)
		return
	}

	item := heldItem{holding: u.holding, served: now, expires: needed[0].NotAfter}
	for _, s := range needed {
		item.restsOn = append(item.restsOn, s.ID.String())
		if s.NotAfter.Before(item.expires) {
			item.expires = s.NotAfter
		}
	}
	u.held[name] = item
}

// currentView assumes that a step which is under way succeeds.
func (c *client) currentView() *view {
	w, m := c.w, c.w.model
	v := &view{period: period{from: time.Now()}, circumstances: circumstances{
		troubled: !w.trouble.none(), tainted: w.trouble.tainted, unknown: w.trouble.forced || w.lostAnswer,
	}}

	switch state := m.latest(nodeFact(c.name)); {
	case c.sidecarOf != nil:
		v.grants, v.relabelled = c.podGrants()
	case state == evicted && (c.certificate != nil || v.troubled):
		v.unknown = true
	case state != present:
	case c.process != nil:
		v.grants = m.processGrants(c.process.subject)
	default:
		v.grants, v.relabelled = c.podGrants()
	}
	return v
}

func (c *client) podGrants() (grants, relabelled []grant) {
	if c.pod.deleted || c.pod.rejected {
		return nil, nil
	}
	records := c.w.model.podRecords()
	return records.grants(c.pod.pod), records.grants(pod{c.pod.account, !c.pod.labelled})
}

// noteView makes the current view the only one from now on.
func (c *client) noteView() {
	v := c.currentView()
	if len(c.views) > 0 {
		last := c.views[len(c.views)-1]
		if slices.Equal(last.grants, v.grants) && slices.Equal(last.relabelled, v.relabelled) &&
			last.circumstances == v.circumstances {
			v = last
			c.views = c.views[:len(c.views)-1]
		}
	}
	for _, earlier := range c.viewsSince(time.Now()) {
		earlier.to = time.Now()
	}
	c.views = append(c.views, v)
}

// watchViews notes what changes between the steps, such as an agent's return.
func (w *world) watchViews() {
	for ; ; w.sleep(time.Second) {
		if !w.stepping {
			for _, c := range w.clients {
				c.noteView()
			}
		}
	}
}

// beginStep follows a write that the model has just been told of. Call end after the model has been told its outcome.
func (w *world) beginStep() (end func(refused bool)) {
	w.stepping = true
	for _, c := range w.clients {
		c.views = append(c.views, c.currentView())
	}

	return func(refused bool) {
		w.stepping = false
		for _, c := range w.clients {
			if refused {
				c.dropLastView()
			}
			c.noteView()
			select {
			case c.stepped <- struct{}{}:
			default:
			}
		}
	}
}

func (c *client) dropLastView() {
	last := len(c.views) - 1
	if h := c.holding; h != nil && h.basis == c.views[last] {
		h.basis = nil
	}
	c.views = c.views[:last]
}

func (c *client) viewsSince(t time.Time) []*view {
	first := len(c.views)
	for first > 0 && c.views[first-1].overlaps(period{from: t}) {
		first--
	}
	return c.views[first:]
}

// undisturbed reports whether the model is sure of the views, and no revocation has concerned the client during p.
func (c *client) undisturbed(views []*view, p period) bool {
	m := c.w.model
	return !m.mayDisturb(anAgent+c.id, p) && !slices.ContainsFunc(views, func(v *view) bool {
		return v.unknown || slices.ContainsFunc(v.grants, func(g grant) bool { return m.mayDisturb(g.id, p) })
	})
}

// keeps returns the views since the client got an item, if none of them gives a reason to take the item away.
func (c *client) keeps(item heldItem) []*view {
	if item.holding == nil || item.basis == nil {
		return nil
	}
	if c.sidecarOf != nil && !item.served.After(c.started) { // a sidecar saves nothing
		return nil
	}
	// An expired default withdraws the others.
	if now := time.Now(); !now.Before(item.expires) || !now.Before(item.svids[0].NotAfter) {
		return nil
	}

	first, p := slices.Index(c.views, item.basis), period{from: item.since}
	if first < 0 || !c.undisturbed(c.views[first:], p) {
		return nil
	}
	if slices.ContainsFunc(item.ended, func(id string) bool { return c.w.model.mayDisturb(id, p) }) {
		return nil
	}

	views := c.views[first:]
	for i, held := range views {
		isLost := func(id string) bool { return !slices.Contains(idsOf(held.grants), id) }
		if held.tainted || slices.ContainsFunc(item.restsOn, isLost) {
			return nil
		}
		// The agent may have renewed under a later view, since the client last looked.
		mayBeHeld := i == 0 || held.overlaps(period{from: c.seen}) || (c.holding != nil && held == c.holding.basis)
		takesAway := func(v *view) bool { return !c.stillGets(held.grants, v.grants) }
		if mayBeHeld && slices.ContainsFunc(views[i:], takesAway) {
			return nil
		}
		// An added identity takes a right away if a secret policy denies it.
		for _, id := range idsOf(held.grants) {
			hasID := func(s identity.X509SVID) bool { return s.ID.String() == id }
			if !slices.ContainsFunc(unexpired(item.svids), hasID) && c.w.model.mayBeDenied(id, p) {
				return nil
			}
		}
	}
	return views
}

// stillGets reports whether the client keeps all that it held and is granted now. The model does not know the order of
// a process's identities, so any that was added or lost may be the first.
func (c *client) stillGets(held, now []grant) bool {
	if c.process != nil {
		return slices.Equal(held, now)
	}
	return stillGives(held, now) || keepsTheRest(held, now)
}

// require fails the run if the agent had to serve an item, which it has not. granted must hold for every view.
func (u *use) require(item string, refusal error, began time.Time, granted func(*view, period) bool) {
	w := u.w
	throughout := func(views []*view, p period) bool {
		return len(views) > 0 && !slices.ContainsFunc(views, func(v *view) bool { return !granted(v, p) })
	}

	if held := u.held[item]; throughout(u.keeps(held), period{from: held.served}) {
		w.check(keptThroughout, fmt.Errorf("%s has lost %s %s, %v before its expiry: %w",
			u.label, u.what, item, time.Until(held.expires), refusal))
	}
	delete(u.held, item)

	p := period{from: began.Add(-atOnce - u.slack)}
	views := u.viewsSince(p.from)
	troubled := !w.trouble.none() || slices.ContainsFunc(views, func(v *view) bool { return v.troubled })
	obstructed := u.process == nil && w.kube.obstacles.since(began.Add(-renewalTime-u.slack))
	if !troubled && !obstructed && views[0].from.Before(p.from) && u.undisturbed(views, p) && throughout(views, p) {
		w.check(servedAlways, fmt.Errorf("%s lacks %s %s: %w", u.label, u.what, item, refusal))
	}
}

func (u *use) requireIDs(got []string, refusal error, began time.Time) {
	for _, id := range idsOf(u.views[len(u.views)-1].grants) {
		if !slices.Contains(got, id) {
			u.require(id, refusal, began, func(v *view, _ period) bool { return slices.Contains(idsOf(v.grants), id) })
		} else if u.process == nil && u.w.kube.obstacles.since(time.Now()) {
			u.w.seen["served while no member can issue"]++
		}
	}
}

func (u *use) requireSecret(name string, refusal error, began time.Time) {
	m := u.w.model
	u.require(name, refusal, began, func(v *view, p period) bool {
		return m.hasPolicy(m.must, allow, name, idsOf(v.grants), p) &&
			!m.hasPolicy(m.may, deny, name, idsOf(v.grants), p) && !m.may(secretFact(name), p, "")
	})
}

// inEffect returns the period whose steps need not have reached a client by the time that it asked.
func (c *client) inEffect(asked time.Time, allowed time.Duration) period {
	from := asked.Add(-allowed)
	if c.away.since(asked.Add(-atOnce)) {
		from = c.away.began.Add(-allowed)
	}
	// Members need a TokenReview to admit a sidecar, and to answer it.
	if obstacles := &c.w.kube.obstacles; c.sidecarOf != nil && obstacles.since(asked.Add(-renewalTime)) {
		from = earliest(from, obstacles.began.Add(-allowed))
	}
	return period{from: from}
}

func earliest(all ...time.Time) time.Time { return slices.MinFunc(all, time.Time.Compare) }

// forbid fails the run unless the client may have had identities during p for which granted is true.
func (c *client) forbid(what string, p period, granted func([]grant) bool) {
	w := c.w
	if c.pod != nil && c.pod.deleted && w.kube.outages.since(time.Now().Add(-relistTime)) {
		return // its agent's member may not know
	}
	// A member that cannot read a pod's labels must leave it whatever some labels could grant.
	unreadable := w.kube.outages.since(time.Now().Add(-renewalTime))
	if w.trouble.none() && !slices.ContainsFunc(c.viewsSince(p.from), func(v *view) bool {
		return v.unknown || v.troubled || granted(v.grants) || (unreadable && granted(v.relabelled))
	}) {
		w.check(stops, fmt.Errorf("%s has %s", c.label, what))
	}
}

func (c *client) forbidGrant(what string, asked time.Time, allowed time.Duration, name string, is func(grant) bool) {
	c.forbid(what+" "+name, c.inEffect(asked, allowed), func(all []grant) bool { return slices.ContainsFunc(all, is) })
}

func (c *client) forbidPartner(asked time.Time, allowed time.Duration) {
	p := c.inEffect(asked, allowed)
	c.forbid("the partner's bundle", p, func(all []grant) bool {
		return c.w.model.may(federationFact, p, present) &&
			slices.ContainsFunc(all, func(g grant) bool { return g.federated })
	})
}

func (c *client) forbidSecret(name, value string, asked time.Time, allowed time.Duration, isFile bool) {
	m := c.w.model
	p := c.inEffect(asked, allowed)
	read := p
	// A pod gets no new version while no member can verify it. It still loses a secret that is refused or destroyed,
	// unless a change has taken the SVIDs with which its agent would ask.
	if k := c.w.kube; c.process == nil && k.obstacles.since(asked.Add(-renewalTime)) {
		read.from = earliest(p.from, k.obstacles.began.Add(-allowed))
		if isFile && c.lacked.After(read.from) {
			p = read
		}
	}

	c.forbid(fmt.Sprintf("%s of %s (as a file: %t)", value, name, isFile), p, func(all []grant) bool {
		allowed := m.hasPolicy(m.may, allow, name, idsOf(all), p) && !m.hasPolicy(m.must, deny, name, idsOf(all), p)
		return allowed && m.may(secretFact(name), read, value) && !m.must(secretFact(name), p, "")
	})
}

// spell is a run of faults of one kind, each of which begins before the effects of the last one have ended.
type spell struct {
	active       int
	began, ended time.Time
}

func (s *spell) begin() (end func()) {
	if !s.since(time.Now().Add(-renewalTime)) {
		s.began = time.Now()
	}
	s.active++
	return func() {
		s.active--
		s.ended = time.Now()
	}
}

// since reports whether one of the faults has been active since t.
func (s *spell) since(t time.Time) bool { return s.active > 0 || !s.ended.Before(t) }
