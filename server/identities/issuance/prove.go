package issuance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/rpc"
)

// Prove turns evidence into sorted selectors. They come only from the token's claims, the pod's facts, the selectors
// that an agent may assert, and the agent's record.
func (s *Service) Prove(ctx context.Context, who rpc.Call, ev *workloadv1.Evidence) ([]identity.Selector, error) {
	sel, _, err := s.ProveUntil(ctx, who, ev)
	return sel, err
}

// ProveUntil is Prove, and also returns the time by which everything issued on the evidence must end. That is zero
// except for the token of an identity provider.
func (s *Service) ProveUntil(ctx context.Context, who rpc.Call,
	ev *workloadv1.Evidence) (sel []identity.Selector, until time.Time, err error) {
	ctx, span := trace.Start(ctx, "member.prove")
	if token := ev.GetToken(); who.Kind == rpc.Guest && len(ev.GetSelectors()) == 0 && token != "" {
		sel, until, err = s.proveProvided(ctx, token)
	}
	if sel == nil && err == nil {
		sel, err = s.prove(ctx, who, ev)
	}
	if span != nil && err == nil {
		span.Set("countersign.workload", strings.Join(WorkloadOf(sel), " "))
	}
	span.End(err)
	return sel, until, err
}

// prove handles the evidence of pods and processes.
func (s *Service) prove(ctx context.Context, who rpc.Call, ev *workloadv1.Evidence) ([]identity.Selector, error) {
	seen, err := identity.ParseSelectors(ev.GetSelectors())
	if err != nil {
		return nil, err
	}
	token := ev.GetToken()
	var pod *kube.Claims
	var proven, ofAgent []identity.Selector
	if who.Kind == rpc.Guest {
		if len(seen) > 0 || token == "" || ev.GetContainerId() != "" || ev.GetPod() != "" {
			return nil, fmt.Errorf(
				"%w: the request has the wrong credentials. A caller without a client certificate must send its "+
					"pod's service account token and no other evidence",
				identity.ErrUnauthenticated)
		}
	} else if len(seen) == 0 && token == "" && ev.GetPod() == "" {
		return nil, fmt.Errorf("%w: the request has neither selectors nor a token to identify the workload",
			identity.ErrInvalid)
	}
	for _, sel := range seen {
		if sel.Proven() {
			return nil, fmt.Errorf(
				"%w: an agent cannot assert the selector %q. Agents may only send \"unix:\", \"systemd:\" and "+
					"\"docker:\" selectors",
				identity.ErrDenied, sel)
		}
	}
	if token != "" || ev.GetPod() != "" {
		claims, err := s.provePod(ctx, who, ev)
		if err != nil {
			return nil, err
		}
		if who.Agent != nil {
			if err := sameNode(who.Agent, claims.Cluster, claims.NodeName, claims.Namespace,
				claims.PodName); err != nil {
				return nil, err
			}
		} else if err := s.checkNodeOf(claims); err != nil {
			return nil, err
		}
		ofContainer, err := s.proveContainer(ctx, claims, ev.GetContainerId())
		if err != nil {
			return nil, err
		}
		proven, pod = append(claims.Selectors(), ofContainer...), claims
	}
	if who.Agent != nil {
		ofAgent = who.Agent.Selectors
	}
	seen = identity.SortSelectors(slices.Concat(ofAgent, proven, seen)) // in this order they are mostly sorted
	if pod == nil {
		return seen, nil
	}
	return s.withFacts(ctx, who, pod, seen)
}

var errNoPodToken = fmt.Errorf("%w: the kubelet has not delivered the pod's token since the agent started. This can "+
	"take about two minutes", identity.ErrPrecondition)

// provePod returns the claims of the evidence's pod. Only an agent can do without a valid token, for a terminating pod.
func (s *Service) provePod(ctx context.Context, who rpc.Call, ev *workloadv1.Evidence) (*kube.Claims, error) {
	token := []byte(ev.GetToken())
	if len(token) > identity.MaxTokenBytes {
		return nil, fmt.Errorf("%w: the token is too long (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(token), identity.MaxTokenBytes)
	}
	refusal := errNoPodToken
	if len(token) > 0 {
		claims, err := s.verifyToken(ctx, who.Kind, token, kube.Shown{Agent: who.Agent, VolumeOf: ev.GetPod()})
		if err == nil {
			return claims, nil
		}
		if refusal = fmt.Errorf("verifying the pod's token: %w", err); !errors.Is(err, identity.ErrWrongTime) {
			return nil, refusal
		}
	}
	if who.Agent == nil {
		return nil, refusal
	}
	claims, err := s.cfg.Pods.VerifyTerminating(ctx, who.Agent, ev.GetPod(), token)
	switch {
	case err != nil:
		return nil, fmt.Errorf("verifying a terminating pod: %w", markToken(err))
	case claims == nil:
		return nil, refusal
	}
	return claims, nil
}

// checkNodeOf refuses an agentless pod of a banned node. The node's owner has its pods' tokens and its kubelet's
// credentials, and must not be able to use them without the agent.
func (s *Service) checkNodeOf(pod *kube.Claims) error {
	if s.cfg.State.NodeBanned(pod.Cluster, pod.NodeName) {
		return fmt.Errorf(
			"%w: the agent on node %q of Kubernetes cluster %q is banned. The ban also covers the node's pods that "+
				"connect without an agent",
			identity.RefusedBanned, pod.NodeName, pod.Cluster)
	}
	return nil
}

// proveContainer returns the selectors of the pod's container that an agent has named, if it has named one.
func (s *Service) proveContainer(ctx context.Context, pod *kube.Claims, id string) ([]identity.Selector, error) {
	switch {
	case id == "":
		return nil, nil
	case !identity.IsContainerID(id):
		return nil, fmt.Errorf("%w: container ID %.80q must be 64 hexadecimal digits", identity.ErrInvalid, id)
	}
	return s.cfg.Pods.Container(ctx, pod, id)
}

// VerifyToken returns a token's claims. A stranger waits for a slot first, because even a forged token may cost a
// request to an API server, whose capacity the agents share.
func (s *Service) VerifyToken(ctx context.Context, who rpc.Kind, token []byte) (*kube.Claims, error) {
	return s.verifyToken(ctx, who, token, kube.Shown{})
}

func (s *Service) verifyToken(ctx context.Context, who rpc.Kind, token []byte, shown kube.Shown) (*kube.Claims, error) {
	if who != rpc.Agent {
		release, err := s.cfg.RPC.WaitForVerification(ctx)
		if err != nil {
			return nil, err
		}
		defer release()
	}
	ctx, span := trace.Start(ctx, "member.verify_token")
	start := time.Now()
	claims, err := s.cfg.Pods.Verify(ctx, token, shown)
	s.cfg.RPC.Timed(ctx, rpc.WorkToken, start, err)
	err = markToken(err)
	span.End(err)
	if err != nil && !s.VerifierCurrent() {
		return nil, errVerifierBehind
	}
	if cluster := kube.RejectedOf(err); cluster != "" {
		s.cfg.TokenRejected(cluster, err)
	}
	if err != nil && who != rpc.Agent {
		err = rpc.Withhold(err, "verifying the service account token: "+kube.Reason(err))
	}
	return claims, err
}

var errVerifierBehind = fmt.Errorf("%w: this member is still loading a change to the registered Kubernetes clusters. "+
	"Try again, or ask another member", identity.ErrUnavailable)

// markToken gives the verifier's error its reason.
func markToken(err error) error {
	switch {
	case errors.Is(err, identity.ErrWrongTime):
		return identity.RefusedTokenTime.Mark(err)
	case errors.Is(err, identity.ErrUnauthenticated), errors.Is(err, identity.ErrInvalid):
		return identity.RefusedToken.Mark(err)
	case errors.Is(err, identity.ErrUnavailable):
		return identity.RefusedKubeAway.Mark(err)
	}
	return err
}

// sameNode keeps a token from being used anywhere but on the node that its pod runs on: promise 1.
func sameNode(a *identity.Agent, cluster, node, namespace, pod string) error {
	if a.KubeNode == "" {
		return fmt.Errorf("%w: agent %s cannot serve pods, because it was attested without a Kubernetes node. Attest "+
			"it with its pod's own token (attest.kube), or with a join token for the node: `countersign token create "+
			"--agent --kube-node %s/NODE`", identity.RefusedWrongNode, a.ID, cluster)
	}
	if a.KubeCluster != cluster || a.KubeNode != node {
		return fmt.Errorf(
			"%w: pod %s/%s runs on node %q of Kubernetes cluster %q, but agent %s is attested for node %q of "+
				"Kubernetes cluster %q",
			identity.RefusedWrongNode, namespace, pod, node, cluster, a.ID, a.KubeNode, a.KubeCluster)
	}
	return nil
}

// LoadClusters gives the verifier the registered kube clusters.
func (s *Service) LoadClusters() {
	all := s.cfg.State.KubeClusters()
	if err := s.cfg.Pods.SetClusters(all); err != nil {
		s.cfg.Log.Error("a Kubernetes cluster cannot be used as registered", "error", err)
	}
	taken := make(map[string]uint64, len(all))
	for _, k := range all {
		taken[k.Name] = k.Revision
	}
	s.clusters.Store(&taken)
}

// VerifierCurrent reports whether the verifier has the state's kube clusters. Reads see a change before watchers do,
// especially at a start. A token must not be refused in that gap, because a refusal ends an identity.
func (s *Service) VerifierCurrent() bool {
	taken := s.clusters.Load()
	all := s.cfg.State.KubeClusters()
	if taken == nil || len(all) != len(*taken) {
		return false
	}
	for _, k := range all {
		if rev, ok := (*taken)[k.Name]; !ok || rev != k.Revision {
			return false
		}
	}
	return true
}
