package envoy

import (
	"context"
	"errors"
	"io"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
)

// farewellTimeout is how long a client without an identity may take to name its secrets and to take their stand-ins.
const farewellTimeout = 2 * time.Second

// sdsStream is one stream of either variant. The handler's goroutine takes the updates and a second one the requests.
// A third runs only while there is something to send. Nothing is queued: a client that does not read blocks that one,
// and gets the newest state when it reads again.
type sdsStream struct {
	sds      *SDS
	call     grpc.ServerStream
	protocol protocol
	fail     context.CancelCauseFunc
	told     chan struct{} // closed when the stand-ins of an ended workload are sent

	mu      sync.Mutex
	names   subscriptions
	asked   bool // the first request has come, which sets node and plain
	node    string
	plain   bool
	update  *identity.Update // nil before the first, and once ended
	ended   bool             // the workload has no identity
	secrets *secretCache     // of update
	sending bool
	behind  bool // something has changed since the last response was made
	nonce   int
}

func (s *SDS) serve(call grpc.ServerStream, p protocol) error {
	s.streams.Add(1)
	defer s.streams.Add(-1)
	ctx, fail := context.WithCancelCause(call.Context())
	defer fail(nil)
	st := &sdsStream{sds: s, call: call, protocol: p, fail: fail, told: make(chan struct{}), names: subscriptions{}}
	go st.receive()
	err := s.api.WatchIdentities(ctx, func(u *identity.Update) error {
		st.setUpdate(u)
		return nil
	})
	switch {
	case call.Context().Err() != nil:
	case ctx.Err() != nil:
		// A member may be deciding about this caller, who must not evade the charge by a bad request.
		s.api.ChargeMemberCall(ctx, true)
		return context.Cause(ctx)
	case errors.Is(err, identity.ErrDenied):
		st.setUpdate(nil)
		select {
		case <-st.told:
		case <-ctx.Done():
		case <-time.After(farewellTimeout):
		}
	}
	return err
}

// setUpdate takes nil to mean that the workload has no identity.
func (st *sdsStream) setUpdate(u *identity.Update) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if st.update, st.ended, st.secrets = u, u == nil, nil; u != nil {
		st.secrets = st.sds.secrets.Of(u)
	}
	st.wakeSender()
}

func (st *sdsStream) receive() {
	for {
		req := st.protocol.newRequest()
		err := st.call.RecvMsg(req)
		if errors.Is(err, io.EOF) { // the client has no more to ask, and may still listen
			return
		}
		if err == nil {
			err = st.takeRequest(req)
		}
		if err != nil {
			st.fail(err)
			return
		}
	}
}

func (st *sdsStream) takeRequest(req sdsRequest) error {
	if err := checkType(req.GetTypeUrl()); err != nil {
		return err
	}
	st.mu.Lock()
	defer st.mu.Unlock()
	first := !st.asked
	if first {
		st.asked, st.node, st.plain = true, cutBeforePEM(req.GetNode().GetId()), wantsPlain(req.GetNode())
	}
	if err := st.protocol.subscribe(st.names, req, first); err != nil {
		clear(st.names) // a sender may still run
		return err
	}
	// What was rejected is not sent again: it would be rejected again. Only a caller with an identity may cause a line.
	if nack := req.GetErrorDetail(); nack != nil && st.update != nil {
		st.sds.rejections.Add(1)
		st.sds.logRejection.Do(func() {
			st.sds.log.Warn("an SDS client rejected a secret, and keeps its previous one: see the client's log",
				"workload", st.update.SVIDs[0].ID.String(), "node", st.node, "reason", cutBeforePEM(nack.Message))
		})
	}
	if first || st.names.unanswered() { // most requests are only ACKs
		st.wakeSender()
	}
	return nil
}

// wakeSender is called with mu held.
func (st *sdsStream) wakeSender() {
	if st.behind = true; !st.sending && st.asked && (st.update != nil || st.ended) {
		st.sending = true
		go st.send()
	}
}

// send sends until the client is up to date. After a failure or the last stand-in, sending stays set for good.
func (st *sdsStream) send() {
	for {
		st.mu.Lock()
		resp, err := st.nextResponse()
		ended := st.ended
		st.sending, st.behind = resp != nil || err != nil || ended, false
		st.mu.Unlock()
		if resp != nil {
			// A request can cause a response too, so the check of each update is not enough.
			if err = st.sds.api.BeforeSend(st.call.Context(), proto.Size(resp)); err == nil {
				st.sds.responses.Add(1)
				err = st.call.SendMsg(resp)
			}
		}
		switch {
		case err != nil:
			st.fail(err)
		case ended:
			close(st.told)
		case resp != nil && st.keepSending():
			continue
		}
		return
	}
}

// keepSending reports whether anything changed during a send. If not, the sender must return.
func (st *sdsStream) keepSending() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.sending = st.behind
	return st.sending
}

// nextResponse returns what the client lacks, or nil, and records it as sent. The caller holds mu.
func (st *sdsStream) nextResponse() (proto.Message, error) {
	var changed []*secret
	var unknown []string
	st.names.expand(st.update)
	for _, name := range st.names.sorted() {
		sub := st.names[name]
		s, err := st.lookUp(name)
		if err != nil {
			return nil, err
		}
		if s != nil {
			sub.missing = false
		} else if !sub.missing {
			sub.missing = true
			if s, err = st.replaceMissing(name, sub); err != nil {
				return nil, err
			}
			if s == nil && !st.ended {
				unknown = append(unknown, name)
			}
		}
		if s != nil && (s.version != sub.version || sub.owed) {
			changed = append(changed, s)
			sub.version, sub.owed = s.version, false
		}
	}
	resp := st.protocol.response(changed, unknown, strconv.Itoa(st.nonce+1))
	if resp != nil {
		st.nonce++
	}
	return resp, nil
}

func (st *sdsStream) lookUp(name string) (*secret, error) {
	if st.ended {
		return nil, nil
	}
	return st.secrets.get(st.update, name, st.plain, st.sds.options)
}

// replaceMissing reports a name that the workload does not have, and returns a stand-in if the client holds a secret of
// that name. The name stays subscribed, and is served if it appears.
func (st *sdsStream) replaceMissing(name string, sub *subscription) (*secret, error) {
	if !st.ended && !sub.implied {
		st.sds.unknown.Add(1)
		st.sds.logUnknown.Do(func() {
			st.sds.log.Warn("an SDS client requested a secret that its workload does not have. "+namesHint,
				"workload", st.update.SVIDs[0].ID.String(), "node", st.node, "name", cutBeforePEM(name))
		})
	}
	if sub.version == "" {
		return nil, nil
	}
	standIns, err := st.sds.standIn()
	if err != nil {
		return nil, err
	}
	return standIns.of(name)
}
