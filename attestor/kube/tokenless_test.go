package kube

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/identity"
)

// endingPod is the request of an agent for a pod on its node, whose grace period ends in a minute.
type endingPod struct {
	*rig
	t      *testing.T
	clock  *clock
	signer *issuer
	served *atomic.Pointer[corev1.Pod]
	pods   *podSet

	agent identity.Agent
	name  string
	token []byte
}

func newEndingPod(t *testing.T) *endingPod {
	c := newClock()
	v, served := withWholePod(t, c.now)
	p := &endingPod{
		rig: newRig(t, c.now, func(cfg *Config) { cfg.RequestTimeout = time.Hour }),
		t:   t, clock: c, signer: newIssuer(t, "k", c.now), served: served,
		agent: identity.Agent{KubeCluster: "prod", KubeNode: "node-1"}, name: "prod/web-0/" + testUID,
	}
	prod, other := v.clusters.Load().byIssuer[testIssuer][0].KubeCluster, offline("other", jwksOf(t, p.signer))
	prod.JWKS, other.Issuer = other.JWKS, newIssuerURL
	p.set(t, prod, other)
	p.pods = p.podsOf("prod")
	p.pods.live = map[string]*facts{testUID: nil}
	p.pods.ending = map[string]time.Time{testUID: c.now().Add(time.Minute + endLeeway)}
	p.pods.fresh.watching = true
	return p
}

// moveAgentToWatchedCluster watches the cluster "other" too, puts the agent on its node of the same name, and returns
// its pods. Both clusters use one API server, so a lookup would find the pod in either.
func (p *endingPod) moveAgentToWatchedCluster() *podSet {
	byIssuer := p.clusters.Load().byIssuer
	prod, other := byIssuer[testIssuer][0].KubeCluster, byIssuer[newIssuerURL][0].KubeCluster
	other.Kubeconfig = prod.Kubeconfig
	p.set(p.t, prod, other)
	p.want(true, nil)
	p.agent.KubeCluster = "other"
	pods := p.podsOf("other")
	pods.fresh.watching = true
	return pods
}

func (p *endingPod) showExpiredToken(by *issuer, issuerURL string) {
	p.name, p.token = "", by.token(p.t, from(issuerURL), func(claims map[string]any) {
		claims["exp"] = p.clock.now().Add(-time.Hour).Unix()
	})
}

func (p *endingPod) editPod(edit func(*corev1.Pod)) {
	pod := wholeWeb()
	edit(pod)
	p.served.Store(pod)
}

func (p *endingPod) want(proven bool, want error) {
	p.t.Helper()
	claims, err := p.VerifyTerminating(p.t.Context(), &p.agent, p.name, p.token)
	if !errors.Is(err, want) || (claims != nil) != proven || (proven && claims.ServiceAccount != "web") {
		p.t.Errorf("got %+v and the error %v, want the pod proven: %t, and the error %v", claims, err, proven, want)
	}
}

func TestWhoMayProveATerminatingPod(t *testing.T) {
	rejected, invalid, unknown := identity.ErrUnauthenticated, identity.ErrInvalid, errUnreachable
	for name, c := range map[string]struct {
		change func(*endingPod)
		proven bool
		want   error
	}{
		"by its name":             {func(*endingPod) {}, true, nil},
		"by its expired token":    {func(p *endingPod) { p.showExpiredToken(p.signer, testIssuer) }, true, nil},
		"another cluster's token": {func(p *endingPod) { p.showExpiredToken(p.signer, newIssuerURL) }, false, nil},
		"a malformed token":       {func(p *endingPod) { p.name, p.token = "", []byte("x") }, false, invalid},
		"another cluster's agent": {func(p *endingPod) { p.agent.KubeCluster = "other" }, false, nil},
		"an agent without a node": {func(p *endingPod) { p.agent.KubeNode = "" }, false, nil},
		"another node's agent":    {func(p *endingPod) { p.agent.KubeNode = "n" }, false, identity.RefusedWrongNode},
		"after the grace period":  {func(p *endingPod) { p.clock.add(time.Minute) }, false, rejected},
		"no watch":                {func(p *endingPod) { p.pods.fresh.watching = false }, false, unknown},
		"no UID":                  {func(p *endingPod) { p.name = "prod/web-0" }, false, invalid},
		"a malformed UID":         {func(p *endingPod) { p.name += "/ x" }, false, invalid},
		"a malformed namespace":   {func(p *endingPod) { p.name = "../web-0/" + testUID }, false, invalid},
		"a malformed name":        {func(p *endingPod) { p.name = "prod/web-0,a=b/" + testUID }, false, invalid},
		"a forged token": {
			func(p *endingPod) { p.showExpiredToken(newIssuer(p.t, "k", p.clock.now), testIssuer) }, false, nil,
		},
		"another watched cluster's agent": {func(p *endingPod) { p.moveAgentToWatchedCluster() }, false, nil},
		"one UID in two clusters, by the token of the agent's": {func(p *endingPod) {
			p.moveAgentToWatchedCluster().ending = p.pods.ending
			p.showExpiredToken(p.signer, newIssuerURL)
		}, true, nil},
		"one UID in two clusters, by the foreign token": {func(p *endingPod) {
			p.moveAgentToWatchedCluster().ending = p.pods.ending
			p.showExpiredToken(p.signer, testIssuer)
		}, false, nil},
		"no service account": {func(p *endingPod) {
			p.editPod(func(pod *corev1.Pod) { pod.Spec.ServiceAccountName = "" })
		}, false, rejected},
		"a static pod": {func(p *endingPod) {
			p.editPod(func(pod *corev1.Pod) { pod.Annotations = map[string]string{corev1.MirrorPodAnnotationKey: ""} })
		}, false, rejected},
	} {
		t.Run(name, func(t *testing.T) {
			p := newEndingPod(t)
			c.change(p)
			p.want(c.proven, c.want)
		})
	}
}

func TestTerminatingPodCostsFewLookups(t *testing.T) {
	p := newEndingPod(t)
	p.served.Store(nil)
	p.want(false, identity.ErrUnavailable)
	p.served.Store(wholeWeb())
	p.want(false, identity.ErrUnavailable) // the node has to wait
	p.clock.add(lookupPause)
	p.want(true, nil)
	p.served.Store(nil)
	p.want(true, nil)

	_, err := p.lookUpTerminating(t.Context(), &Claims{Cluster: "other"}, "node-1")
	if !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("a cluster that has lost its kubeconfig: got the error %v, want %v", err, identity.ErrUnavailable)
	}
}

func TestCertificateRequestNeedsAnAccountAndANode(t *testing.T) {
	p := newEndingPod(t)
	for _, c := range []struct {
		account, node string
		want          error
	}{{"web", "node-1", nil}, {"", "node-1", identity.ErrUnauthenticated}, {"web", "", identity.ErrUnauthenticated}} {
		p.editPod(func(pod *corev1.Pod) { pod.Spec.ServiceAccountName, pod.Spec.NodeName = c.account, c.node })
		_, err := p.VerifyCertificateRequest(t.Context(), &identity.PodCertificateRequest{
			Cluster: "prod", Namespace: "prod", PodName: "web-0", PodUID: testUID,
			ServiceAccount: c.account, NodeName: c.node,
		})
		if !errors.Is(err, c.want) {
			t.Errorf("account %q on node %q: got the error %v, want %v", c.account, c.node, err, c.want)
		}
	}
}
