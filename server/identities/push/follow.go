package push

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// maxPodSessions bounds this member's streams of agentless pods. Each is a connection.
	maxPodSessions = 8192
	// maxTokenSessions replaces MaxSessions for a provider's token, which the parallel commands of a job share.
	maxTokenSessions = 32
	// A job can get any number of tokens, so one provider, and all together, have only a share of maxPodSessions.
	maxProviderSessions, maxProvidedSessions = maxPodSessions / 4, maxPodSessions / 2
	// MaxPodWatches exceeds one, because a pod may still have workloads from an earlier token.
	MaxPodWatches = 4
	// followTime limits a stream's lifetime. The pod must then show its token again, which fails once the pod is
	// deleted.
	followTime = 2 * time.Minute
)

var (
	errTooManyPods = fmt.Errorf("%w: this member already serves %d pods without an agent, which is the limit. Use "+
		"another member",
		identity.ErrUnavailable, maxPodSessions)
	errTooManyProvided = fmt.Errorf("%w: this member serves too many workloads that use identity provider tokens. "+
		"Use another member",
		identity.ErrUnavailable)
	errBehindPod = fmt.Errorf("%w: this member cannot verify the token, because it has not caught up with the "+
		"cluster yet. Use another member", identity.ErrUnavailable)
	errTooManyOfPod = fmt.Errorf("%w: the pod's sidecar asked for updates for too many workloads (the limit is %d)",
		identity.ErrExhausted, MaxPodWatches)
)

// providedCount counts the sessions of identity providers' workloads.
type providedCount struct {
	all int
	of  map[string]int // by provider
}

func (c *providedCount) full(provider string) bool {
	return c.all >= maxProvidedSessions || c.of[provider] >= maxProviderSessions
}

func (c *providedCount) add(provider string, n int) {
	if c.of == nil {
		c.of = map[string]int{}
	}
	c.all += n
	if c.of[provider] += n; c.of[provider] == 0 {
		delete(c.of, provider)
	}
}

// Follow is the stream of a pod without an agent (a sidecar). The pod gets an agent's notifications, about itself only.
// The stream ends like an agent's, and also when the agent of its node or cloud instance is banned, when its kube
// cluster or identity provider is removed, and after followTime, when the pod must show its token again.
func (s *Service) Follow(stream grpc.BidiStreamingServer[nodev1.SyncRequest, nodev1.SyncResponse]) error {
	who := rpc.CallOf(stream.Context())
	hello, err := s.receiveHello(stream, "Follow")
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(stream.Context(), rpc.AttestTime)
	defer cancel()
	sel, err := s.cfg.Issuer.Prove(ctx, who, &workloadv1.Evidence{Token: hello.Token})
	// A rejection makes the sidecar stop serving, and this member may lack the registration that admits the token.
	if errors.Is(err, identity.ErrUnauthenticated) && s.isBehind(hello) {
		return errBehindPod
	}
	if err != nil {
		return err
	}
	sess := newSession(access.PodID(sel), hello.Version)
	if provider, _ := identity.ProviderOf(sel); provider != "" {
		sess.agentID, sess.provider = access.ProvidedID(provider, hello.Token), provider
	}
	rpc.About(ctx, sess.agentID)
	sess.proven = identity.WithoutFacts(sel)
	sess.sidecarName = sidecarName(sess, s.cfg.WorkloadOf(sel), hello)
	sess.greet(hello)
	if sess, err = s.hub.addSession(sess); err != nil {
		return err
	}
	defer s.hub.RemoveSession(sess)
	// Check again now that the hub has the session. A ban since the first check would not have ended it.
	if err := s.checkSession(sess); err != nil {
		return err
	}
	if who.Proven != nil {
		who.Proven() // the pod no longer competes with strangers for connections
	}
	s.catchUp(stream.Context(), hello)
	s.cfg.Log.Debug("pod connected without an agent",
		"pod", sess.agentID, "version", hello.Version, "address", who.Addr)
	end := s.cfg.Now().Add(followTime)
	return s.serveStream(stream, sess, func() time.Time { return end },
		fmt.Errorf("%w: the stream reached its time limit. Reconnect with the pod's token", identity.ErrUnavailable))
}
