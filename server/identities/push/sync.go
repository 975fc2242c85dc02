package push

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/capability"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/entrydigest"
	"countersign.io/countersign/store/featurelevel"
)

const (
	// maxHandles is how many handles, and IDs of ended entries, go into one message.
	maxHandles = 4096
	// MaxEntryID exceeds the length of any entry ID, including a kube cluster's default.
	MaxEntryID = 128
)

// receiveHello checks that this member is ready, and reads the first message of the named stream.
func (s *Service) receiveHello(stream grpc.BidiStreamingServer[nodev1.SyncRequest, nodev1.SyncResponse],
	name string) (*nodev1.Hello, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	first, err := stream.Recv()
	if err != nil {
		return nil, err
	}
	hello := first.GetHello()
	if hello == nil || len(hello.Version) > rpc.MaxVersion {
		return nil, fmt.Errorf("%w: the first message of a %s stream is invalid. It must be Hello, with a version of "+
			"at most %d bytes",
			identity.ErrInvalid, name, rpc.MaxVersion)
	}
	if err := capability.CheckAgent(hello); err != nil {
		return nil, err
	}
	return hello, nil
}

// Sync is an agent's one stream. It ends when the agent is banned or evicted, when the SVID of its connection
// expires, and when this member cannot issue: the agent is then better off at another.
func (s *Service) Sync(stream grpc.BidiStreamingServer[nodev1.SyncRequest, nodev1.SyncResponse]) error {
	sess, hello, err := s.openSync(stream)
	if err != nil {
		return err
	}
	s.cfg.AgentChanged()
	defer s.cfg.AgentChanged()
	defer s.hub.RemoveSession(sess)

	if err := s.admitAgent(stream.Context(), sess, hello); err != nil {
		return err
	}
	defer func() { s.cfg.Log.Info("agent disconnected", "agent", sess.agentID, "address", sess.caller.Addr) }()

	return s.serveStream(stream, sess, func() time.Time { return sess.caller.ServedUntil() }, rpc.ErrExpired)
}

// openSync reads the Hello and opens the agent's session. This step and the next are functions of their own, because
// the variables of Sync take stack space for as long as the agent is connected.
func (s *Service) openSync(
	stream grpc.BidiStreamingServer[nodev1.SyncRequest, nodev1.SyncResponse]) (*Session, *nodev1.Hello, error) {
	who := rpc.CallOf(stream.Context())
	hello, err := s.receiveHello(stream, "Sync")
	if err != nil {
		return nil, nil, err
	}
	if err := s.redirectIfCrowded(who.Agent.ID); err != nil {
		return nil, nil, err
	}

	sess, err := s.hub.openSession(who.Caller, who.Agent.ID, hello)
	return sess, hello, err
}

// admitAgent takes the steps between the opening of a session and its first message.
func (s *Service) admitAgent(ctx context.Context, sess *Session, hello *nodev1.Hello) error {
	who := rpc.CallOf(ctx)
	// Check again now that the hub has the session. A ban since the first check would not have ended it.
	if _, err := s.cfg.Access.LiveAgent(who.Caller); err != nil {
		return err
	}

	sess.agentTag = origin.AgentTag(who.Agent)
	s.catchUp(ctx, hello)
	s.cfg.AgentHello(who.Agent.ID, hello)
	s.noteRefusedKeys(who.Caller, hello.CompromisedKeys)
	s.cfg.Log.Info("agent connected", "agent", who.Agent.ID, "version", hello.Version, "address", who.Addr)
	return nil
}

// serveStream receives and sends until either fails or the session ends. At until it returns over. Each direction
// runs in another goroutine, so that a silent or stuck agent cannot keep the stream open. Both end when the handler
// returns. The sender exists only while there is mail, because thousands of streams are idle.
func (s *Service) serveStream(stream grpc.BidiStreamingServer[nodev1.SyncRequest, nodev1.SyncResponse], sess *Session,
	until func() time.Time, over error) error {
	c := &channel{BidiStreamingServer: stream, service: s, session: sess, turn: make(chan struct{}, 1)}
	defer c.close()
	s.revocations.begun.Do(func() { s.awaitBlocks(slices.Collect(s.revocations.current().All())) })

	received, sent, told := make(chan error, 1), make(chan error, 1), make(chan error, 1)
	statusChanged := s.current.changed.Changed()
	var nextChange <-chan struct{}
	go func() { received <- s.receiveLoop(c, sess) }()
	expiry := rpc.NewExpiry(s.cfg.Now, until)
	defer expiry.Stop()
	for wake := sess.wake; ; {
		select {
		case <-wake:
			wake = nil // until this sender is done
			go func() { sent <- s.sendMail(c, sess) }()
		case err := <-sent:
			if err != nil {
				return err
			}
			wake = sess.wake
		case <-statusChanged:
			statusChanged, nextChange = nil, s.current.changed.Changed() // before the sender reads the status
			go func() { told <- c.sendCurrent() }()
		case err := <-told:
			if err != nil {
				return err
			}
			statusChanged = nextChange
		case err := <-received:
			return err
		case <-sess.done:
			return sess.endError()
		case <-expiry.C:
			if expiry.Reached() {
				return over
			}
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// receiveLoop handles the agent's messages until it hangs up.
func (s *Service) receiveLoop(stream *channel, sess *Session) error {
	for {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		switch m := req.Message.(type) {
		case *nodev1.SyncRequest_Watch:
			err = s.HandleWatch(sess, m.Watch)
		case *nodev1.SyncRequest_Ack:
			err = s.HandleAck(sess, m.Ack)
		case *nodev1.SyncRequest_Subscribe:
			err = stream.handleSubscribe(m.Subscribe)
		case *nodev1.SyncRequest_RulesAck:
			stream.handleRulesAck(m.RulesAck)
		case *nodev1.SyncRequest_Report:
			err = stream.handleReport(m.Report)
		case *nodev1.SyncRequest_RevocationsAck:
			err = s.handleRevocationsAck(sess, m.RevocationsAck)
		case *nodev1.SyncRequest_Certificate:
			sess.handleCertificate(m.Certificate)
		default:
			err = fmt.Errorf("%w: unexpected message type on a Sync stream after Hello. This is a bug in the calling "+
				"program", identity.ErrInvalid)
		}
		if err != nil {
			return err
		}
	}
}

// HandleAck records which bundle an agent has and which authorities it uses.
func (s *Service) HandleAck(sess *Session, a *nodev1.Ack) error {
	if len(a.GetUses()) > livesvids.MaxUses {
		return fmt.Errorf("%w: the agent reports too many authorities in use (%d, the limit is %d). The number falls "+
			"as the SVIDs from earlier CA rotations expire",
			identity.ErrInvalid, len(a.GetUses()), livesvids.MaxUses)
	}
	u := uses{
		reportsUse: a.GetTells(), by: make(map[string]use, len(a.GetUses())), since: api.TimeFromWire(a.GetSince()),
	}
	for _, x := range a.GetUses() {
		if len(x.GetAuthority()) > rpc.MaxKeyID {
			return fmt.Errorf("%w: the agent reported an authority ID that is too long (%d bytes, the limit is %d). "+
				"This is probably a bug in the agent",
				identity.ErrInvalid, len(x.GetAuthority()), rpc.MaxKeyID)
		}
		u.by[x.GetAuthority()] = use{svids: x.GetSvids(), until: api.TimeFromWire(x.GetUntil())}
	}
	bundle := s.cfg.State.Bundle()
	u.tainted = u.countTainted(bundle)
	// Store the uses first: a census that sees the acknowledgement must see them too.
	if before := sess.setUses(u); before.tainted > 0 || u.tainted > 0 {
		s.hub.followTaints(bundle)
		s.hub.setTainted(sess, u.tainted)
	}
	sess.setNodeFaults(a.GetNodeFaults())
	s.hub.noteMissingHeader(sess, a)
	seq := a.GetBundleSequence()
	sess.claimedSequence.Store(seq)
	if seq > bundle.Sequence {
		// The bundle comes from a member that is ahead, and the agent will acknowledge this member's next one. Or the
		// cluster has lost that bundle, and its number says nothing about its content.
		seq = 0
	}
	_, before := sess.acked()
	if sess.ack(a.GetRevision(), seq); seq != before {
		s.cfg.AgentChanged()
	}
	return nil
}

// HandleWatch validates and applies an agent's changes to its workloads.
func (s *Service) HandleWatch(sess *Session, w *nodev1.Watch) error {
	defer s.hub.proceed()
	if w.GetSecrets() != nil {
		s.hub.setHeldSecrets(sess, w.Secrets)
	}
	for _, handle := range w.GetUnset() {
		s.hub.unsetWatch(sess, handle)
	}
	for _, handle := range w.GetDeferred() {
		s.hub.stopWaitingFor(sess, handle)
	}
	for _, wl := range w.GetSet() {
		if len(wl.Selectors) > MaxWatchSelectors || len(wl.Entries) > rpc.MaxIdentities {
			return fmt.Errorf("%w: workload %d has too many selectors (%d) or entries (%d). The limits are %d and %d",
				identity.ErrInvalid, wl.Handle, len(wl.Selectors), len(wl.Entries), MaxWatchSelectors,
				rpc.MaxIdentities)
		}
		sel := make([]identity.Selector, len(wl.Selectors))
		for i, x := range wl.Selectors {
			var err error
			if sel[i], err = identity.ParseSelector(x); err != nil {
				return err
			}
		}
		if sess.proven != nil { // for an agentless pod, only its token's selectors count
			sel = sess.proven
		}
		holds := make([]held, len(wl.Entries))
		for i, e := range wl.Entries {
			if len(e.GetId()) > MaxEntryID {
				return fmt.Errorf("%w: an entry ID of workload %d is too long (%d bytes, the limit is %d)",
					identity.ErrInvalid, wl.Handle, len(e.GetId()), MaxEntryID)
			}
			holds[i] = held{
				id: e.GetId(), revision: e.GetRevision(), digest: entrydigest.FromWire(e.GetDigest()),
				expired: e.GetExpired(), notAfter: e.GetNotAfter(),
			}
		}
		if err := s.hub.setWatch(sess, wl.Handle, identity.SortSelectors(identity.WithoutFacts(sel)),
			holds); err != nil {
			return err
		}
		s.checkReportedPod(sess, wl.Handle, sel)
	}
	return nil
}

// sendMail sends the pending notifications with the state at the time of sending.
func (s *Service) sendMail(stream *channel, sess *Session) error {
	m := sess.takeMail()
	// Read the revision before the data, so that it may be too low but never too high.
	revision := s.cfg.State.Revision()
	if m.bundles || m.members {
		state := capability.OfMember(&nodev1.State{Holder: sess.agentID, AgentTag: sess.agentTag, YourTurn: m.turn})
		state.TakesUnknownNames = s.cfg.State.Level() >= featurelevel.UnknownNames
		var with []string
		if m.bundles {
			bundle := s.cfg.State.Bundle()
			state.Bundles = &nodev1.State_Bundles{Own: api.BundleToWire(bundle)}
			state.Bundles.Revoked = s.revokedForProxies(bundle)
			state.Bundles.Own.CompromisedKeys = s.cfg.Compromised.Learn(s.cfg.State.Authorities())
			state.Bundles.FederatesWith = s.hub.federatedWith(sess)
			state.Bundles.Federated, with = s.cfg.Partners.FederatedToWire(state.Bundles.FederatesWith)
		}
		if m.members {
			state.Members = &nodev1.State_Members{
				Addresses: s.addresses(), Agents: uint32(s.cfg.State.AgentCount()),
			}
		}
		if err := stream.Send(&nodev1.SyncResponse{
			Revision: revision, Message: &nodev1.SyncResponse_State{State: state},
		}); err != nil {
			return err
		}
		if m.bundles {
			sess.markSent(with)
		}
	}
	if m.revocations {
		if err := s.sendRevocations(stream, sess, revision); err != nil {
			return err
		}
	}
	// Send ended workloads first, so that the agent does not request them again.
	for chunk := range slices.Chunk(handles(m.ended), maxHandles) {
		if err := stream.Send(changedMessage(revision, &nodev1.Changed{Ended: chunk})); err != nil {
			return err
		}
	}
	for _, notice := range m.notices() {
		if err := stream.Send(changedMessage(revision, notice)); err != nil {
			return err
		}
	}
	if m.showCertificate {
		return stream.Send(&nodev1.SyncResponse{
			Message: &nodev1.SyncResponse_ShowCertificate{ShowCertificate: &nodev1.ShowCertificate{}},
		})
	}
	return nil
}

func changedMessage(revision uint64, c *nodev1.Changed) *nodev1.SyncResponse {
	return &nodev1.SyncResponse{Revision: revision, Message: &nodev1.SyncResponse_Changed{Changed: c}}
}

// addresses are where agents reach the members.
func (s *Service) addresses() []string {
	members := s.cfg.State.Members()
	out := make([]string, len(members))
	for i, m := range members {
		out[i] = m.Address
	}
	return out
}

const (
	// CatchUpTime is how long an agent that has seen a newer revision waits for this member. A follower is usually
	// milliseconds behind. After that the member sends its own revision, and the agent tries another.
	CatchUpTime = time.Second
	catchUpPoll = 5 * time.Millisecond // the first delay, which then doubles
)

// catchUp waits until this member has the revision that the agent saw at another member.
func (s *Service) catchUp(ctx context.Context, hello *nodev1.Hello) {
	if !s.isBehind(hello) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, CatchUpTime)
	defer cancel()
	backoff := retry.Backoff{Min: catchUpPoll, Max: CatchUpTime} // thousands may wait
	for s.isBehind(hello) {
		if !backoff.Wait(ctx) {
			return
		}
	}
}

func (s *Service) isBehind(hello *nodev1.Hello) bool {
	return s.cfg.State.Revision() < hello.GetRevision() &&
		!identity.Recovered(hello.GetBundleSequence(), s.cfg.State.Bundle().Sequence)
}

// checkSession returns why a stream must end, or nil.
func (s *Service) checkSession(x *Session) error {
	if x.provider != "" {
		return s.cfg.CheckProvided(x.proven)
	}
	// This member has known the agent, so without a record it is evicted, and not too new.
	err := s.cfg.Access.CheckServed(x.agentID)
	if err == nil && x.caller.Kind == rpc.Agent {
		_, err = s.cfg.Access.LiveAgent(x.caller)
	}
	return err
}
