package push

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// ruleSenders is how many goroutines send the rules of one stream. Small sets pass while one reads a large set.
	ruleSenders = 2
	// A subscription rests for restPerRule after a set of more than largeSet rules. A burst of changes would otherwise
	// keep a core busy at the member, the agent and each proxy.
	largeSet    = 1000
	restPerRule = 5 * time.Microsecond
	maxIDBytes  = 2048 // SPIFFE ID standard, section 2.3
)

var errLags = fmt.Errorf("%w: this member's intentions are older than those that the agent already has (intentions "+
	"are the mesh's access rules). The agent must use another member, or wait for this one to catch up",
	identity.ErrUnavailable)

// channel is a Sync or Follow stream that several goroutines send on. It has no goroutine of its own while idle.
type channel struct {
	grpc.BidiStreamingServer[nodev1.SyncRequest, nodev1.SyncResponse]
	service   *Service
	session   *Session
	turn      chan struct{} // held during a Send; senders get it in order
	reporting atomic.Bool   // a report is not answered yet

	sentCurrent *bool // the status in the last message, or nil; guarded by turn

	// Guarded by ruleIndex.mu.
	holder  *holder // nil until the first message about rules or traffic
	subs    map[string]*subscription
	queue   []*subscription // those that have a message to send
	senders int
	closed  bool
}

// subscription is one stream's part of an interest. ruleIndex.mu guards it.
type subscription struct {
	channel  *channel
	interest *interest
	claim    *claim
	dirty    bool // the agent is owed a set or a confirmation
	active   bool // it is in the queue, with a sender, or resting

	hasProxy bool // the agent says that a proxy runs or has crashed

	transfer *transfer // owned by the sender that has the subscription; nil between sets
}

// claim is a verified Subscribe. The sender advances digest and position with each set.
type claim struct {
	grants   []grant
	digest   []byte
	position api.Position
}

// transfer is a set on its way. It is finished even if the rules change, or a large set might never arrive.
type transfer struct {
	set       *ruleSet
	until     time.Time
	unchanged bool
	rest      []*identity.Intention
	offset    uint64
}

// Send is safe for concurrent use.
func (c *channel) Send(m *nodev1.SyncResponse) error {
	return c.inTurn(func() error {
		m.BundleSequence = c.service.cfg.State.Bundle().Sequence
		c.stampCurrent(m)
		return c.BidiStreamingServer.Send(m)
	})
}

// inTurn runs send while no other goroutine sends on the stream.
func (c *channel) inTurn(send func() error) error {
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
		return send()
	case <-c.Context().Done():
		return c.Context().Err()
	}
}

func (c *channel) sendRules(m *nodev1.Rules) error {
	return c.Send(&nodev1.SyncResponse{Message: &nodev1.SyncResponse_Rules{Rules: m}})
}

// close ends the subscriptions. Their interests stay.
func (c *channel) close() {
	x := &c.service.rules
	x.mu.Lock()
	defer x.mu.Unlock()
	c.closed, c.queue = true, nil
	for _, sub := range c.subs {
		sub.remove()
	}
	if c.holder != nil {
		c.holder.streams--
		c.holder.left = x.steady()
	}
}

// handleSubscribe answers a refusal on the stream. Only a malformed message ends it.
func (c *channel) handleSubscribe(m *nodev1.Subscribe) error {
	s, id := c.service, m.GetSpiffeId()
	if len(id) > maxIDBytes || len(m.GetDigest()) > sha256.Size {
		return fmt.Errorf("%w: the agent's request for intentions is too large (ID: %d bytes, digest: %d bytes, the "+
			"limits are %d and %d). This is probably a bug in the agent",
			identity.ErrInvalid, len(id), len(m.GetDigest()), maxIDBytes, sha256.Size)
	}
	h := s.rules.holderOf(c)
	if h == nil {
		return nil
	}
	grants, until, err := s.verifyProofs(c.session, h, id, m.GetProofs(), s.cfg.Now())
	if err == nil {
		position := api.Position{Revision: m.Revision, Sequence: m.BundleSequence}
		err = c.subscribe(id, until, &claim{grants: grants, digest: m.Digest, position: position})
	}
	if err == nil {
		return nil
	}
	c.recordRefusal("rules", id, err)
	return c.sendRules(&nodev1.Rules{SpiffeId: id, Refused: err.Error()})
}

// recordRefusal notes a refused message under the action of its stream.
func (c *channel) recordRefusal(what, id string, err error) {
	method := nodev1.Node_Sync_FullMethodName
	if c.session.proven != nil {
		method = nodev1.Node_Follow_FullMethodName
	}
	c.service.cfg.Audit.RecordRefusal(c.Context(), rpc.RowOf(method).Action,
		fmt.Errorf("the %s of a destination: %w", what, err), []string{id}, nil)
}

func (c *channel) subscribe(id string, until time.Time, cl *claim) error {
	x := &c.service.rules
	x.mu.Lock()
	defer x.mu.Unlock()
	if c.closed {
		return nil
	}
	in, err := x.interestIn(c.holder, id)
	if err != nil {
		return err
	}
	in.grants, in.until = cl.grants, until
	sub := c.subs[id]
	if sub == nil {
		if c.subs == nil {
			c.subs = map[string]*subscription{}
		}
		sub = &subscription{channel: c, interest: in}
		c.subs[id], in.subs = sub, append(in.subs, sub)
	}
	sub.claim = cl
	sub.schedule()
	return nil
}

// handleRulesAck does not believe a revision that this member has not reached, which would cover future changes.
func (c *channel) handleRulesAck(m *nodev1.RulesAck) {
	x, revision := &c.service.rules, min(m.GetRevision(), c.service.cfg.State.Revision())
	x.mu.Lock()
	defer x.mu.Unlock()
	if sub := c.subs[m.GetSpiffeId()]; sub != nil {
		sub.interest.acked, sub.hasProxy = revision, m.GetProxyRunning()
	}
}

// remove ends the subscription. The caller holds ruleIndex.mu, as for schedule and requeue.
func (sub *subscription) remove() {
	in := sub.interest
	delete(sub.channel.subs, in.dest.id)
	in.subs = slices.DeleteFunc(in.subs, func(o *subscription) bool { return o == sub })
	sub.dirty = false
}

// schedule has the current set sent. Calls merge until a sender reads it.
func (sub *subscription) schedule() {
	if sub.dirty = true; !sub.active {
		sub.requeue()
	}
}

// requeue puts the subscription at the end of the queue if it has more to send.
func (sub *subscription) requeue() {
	c := sub.channel
	if sub.active = !c.closed && (sub.dirty || sub.transfer != nil); !sub.active {
		return
	}
	if c.queue = append(c.queue, sub); c.senders < ruleSenders {
		c.senders++
		go c.sendQueued()
	}
}

// sendQueued sends one message of each queued subscription in turn, until the queue is empty.
func (c *channel) sendQueued() {
	mu := &c.service.rules.mu
	mu.Lock()
	defer mu.Unlock()
	for len(c.queue) > 0 {
		sub := c.queue[0]
		c.queue = c.queue[1:]
		cl := sub.claim
		sub.dirty = sub.dirty && sub.transfer != nil
		mu.Unlock()
		m, rest, refusal := sub.nextMessage(cl)
		if refusal != nil {
			m = &nodev1.Rules{SpiffeId: sub.interest.dest.id, Refused: refusal.Error()}
		}
		err := c.sendRules(m)
		mu.Lock()
		switch {
		case err != nil:
			c.session.end(err)
		case refusal != nil && refusal != errLags && sub.claim == cl: // a lagging member sends once it has caught up
			sub.remove()
		case rest > 0:
			time.AfterFunc(rest, func() {
				mu.Lock()
				defer mu.Unlock()
				sub.requeue()
			})
		default:
			sub.requeue()
		}
	}
	c.queue = nil
	c.senders--
}

// nextMessage begins or continues a transfer. rest is how long to wait before the next one.
func (sub *subscription) nextMessage(cl *claim) (m *nodev1.Rules, rest time.Duration, err error) {
	t, d := sub.transfer, sub.interest.dest
	if sub.transfer = nil; t == nil {
		if t, err = sub.channel.service.beginTransfer(d, cl); err != nil {
			return nil, 0, err
		}
	}
	m = &nodev1.Rules{
		SpiffeId: d.id, Revision: t.set.Revision, BundleSequence: t.set.Sequence, Digest: t.set.digest,
		ValidUntil: api.TimeToWire(t.until), Unchanged: t.unchanged,
	}
	if !t.unchanged {
		m.Size, m.Offset = t.set.size, t.offset
		if m.Part, t.rest, err = encodePart(nil, t.rest); err != nil {
			return nil, 0, err
		}
		if t.offset += uint64(len(m.Part)); len(t.rest) > 0 {
			sub.transfer = t
			return m, 0, nil
		}
		if n := len(t.set.rules); n > largeSet {
			rest = time.Duration(n) * restPerRule
		}
	}
	if !t.set.Before(cl.position) {
		cl.digest, cl.position = t.set.digest, t.set.Position
	}
	return m, rest, nil
}

func (s *Service) beginTransfer(d *destination, cl *claim) (*transfer, error) {
	until, err := s.grantedUntil(cl.grants, s.cfg.Now())
	if err != nil {
		return nil, err
	}
	set, err := d.currentSet(s.cfg.State, cl.position)
	if err != nil {
		return nil, err
	}
	t := &transfer{set: set, until: until, unchanged: bytes.Equal(set.digest, cl.digest), rest: set.rules}
	if !t.unchanged && set.Before(cl.position) {
		return nil, errLags
	}
	return t, nil
}
