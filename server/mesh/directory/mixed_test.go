package directory

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/checks"
)

func sticky(s *corev1.Service) { s.Spec.SessionAffinity = corev1.ServiceAffinityClientIP }

func nodeLocal(s *corev1.Service) {
	s.Spec.InternalTrafficPolicy = new(corev1.ServiceInternalTrafficPolicyLocal)
}

func TestMixedServiceInAStrictNamespace(t *testing.T) {
	type objects = []metav1.Object
	const addrs, clusterIPs = "10.1.0.1 fd00:1::1", "10.96.0.1 fd00:96::1"
	service, old := serviceOf("web", clusterIPs), podOf("web-1", "10.1.0.2", plain)
	for name, c := range map[string]struct {
		objects     objects
		want, check string
	}{
		"the proxy is not ready": {
			objects{service, old, podOf("web-0", addrs, notReady), sliceOf("web", "!10.1.0.1", "10.1.0.2")},
			"MIXED web web.shop.", "",
		},
		"the proxy terminates": {
			objects{service, old, podOf("web-0", addrs, terminating), sliceOf("web", "!~10.1.0.1", "10.1.0.2")},
			"MIXED web 10.1.0.1:8080 web.shop.", "",
		},
		"both are ready": {
			objects{service, old, podOf("web-0", addrs)}, "MESH web 10.1.0.1:8080.", "use only the pods",
		},
		"session affinity": {
			objects{serviceOf("web", clusterIPs, sticky), old, podOf("web-0", addrs)}, "MESH web.",
			"from the mesh fail",
		},
		"local traffic": {
			objects{serviceOf("web", clusterIPs, nodeLocal), old, podOf("web-0", addrs)}, "MESH web.",
			"from the mesh fail",
		},
		"only proxies": {objects{service, podOf("web-0", addrs)}, "MESH web.", ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, append(c.objects, namespaceOf("shop", mesh.Strict))...)
			w.want("dialled/10.96.0.1:80", c.want)
			if name == "both are ready" {
				w.want("dialled/[fd00:96::1]:80", "MESH web [fd00:1::1]:8080.")
			}

			var x checks.Report
			w.examineStrict(&x)
			got := fmt.Sprint(x.Findings)
			if (len(x.Findings) > 0) != (c.check != "") || !strings.Contains(got, c.check) {
				t.Errorf("check found %s, want %q", got, c.check)
			}
		})
	}
}

func TestConnectionsToAPodWithoutAProxyDrainInAStrictNamespace(t *testing.T) {
	old := podOf("web-1", "10.1.0.2", plain, terminating, notReady)
	w := newWorld(t, namespaceOf("shop", mesh.Strict), serviceOf("web", "10.96.0.1"), podOf("web-0", "10.1.0.1"), old)
	drains := func() bool { return len(w.Answer(w.key("dialled/10.96.0.1:80")).GetDestination().Services) > 0 }
	if !drains() {
		t.Error("the answer names no Service while the pod exists, so callers close their connections to it at once")
	}

	w.Drop(old)
	if drains() {
		t.Error("the answer still names the Service after the pod has gone")
	}
}

// rolloutPod is a pod as the kubelet and kube-proxy see it. It shares no code with the directory.
type rolloutPod struct {
	number                     int
	proxy                      bool
	passesProbe, isTerminating bool
	neverReady, isOld          bool
}

func (p *rolloutPod) addr() string { return fmt.Sprint("10.1.0.", p.number) }

func (p *rolloutPod) object() *corev1.Pod {
	var edits []podEdit
	if !p.proxy {
		edits = append(edits, plain)
	}
	if !p.passesProbe {
		edits = append(edits, notReady)
	}
	if p.isTerminating {
		edits = append(edits, terminating)
	}
	return podOf(fmt.Sprint("web-", p.number), p.addr(), edits...)
}

// rollout replaces the pods of the Service web in a random order.
type rollout struct {
	*world
	random         *rand.Rand
	strict, pinned bool
	from, to       bool // whether the old and the new pods have proxies
	pods           []*rolloutPod
	created        int
}

// TestRolloutProperties rolls a Service into the mesh, out of it, and within it. Some new pods never become ready, some
// pods lose their readiness, and old ones go on serving while they terminate. After each event:
//
//  1. Every pod that the answer leads a caller to accepts what the caller speaks. Only a Service that chooses the pod
//     for each caller is exempt, while it has pods of both kinds that serve.
//  2. The answer allows no plaintext that is forbidden both before and after the rollout, and none at all while a
//     strict Service sends connections to a proxy.
//  3. check names a strict Service exactly while it has ready pods of both kinds.
func TestRolloutProperties(t *testing.T) {
	for seed := range uint64(200) {
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			r := &rollout{random: rand.New(rand.NewPCG(seed, 0))}
			r.strict, r.pinned, r.from, r.to = !r.oneIn(4), r.oneIn(5), r.oneIn(2), r.oneIn(2)
			service, label := serviceOf("web", "10.96.0.1"), mesh.Permissive
			if r.pinned {
				sticky(service)
			}
			if r.strict {
				label = mesh.Strict
			}
			r.world = newWorld(t, service, namespaceOf("shop", label))
			r.watch("dialled/10.96.0.1:80") // so that an answer which is not woken shows

			for range 1 + r.random.IntN(3) {
				r.create(&rolloutPod{proxy: r.from, passesProbe: true, isOld: true})
			}
			for range 25 {
				r.advance()
				r.publish()
				r.verify()
			}
		})
	}
}

func (r *rollout) oneIn(n int) bool { return r.random.IntN(n) == 0 }

func (r *rollout) create(p *rolloutPod) {
	r.created++
	p.number, r.pods = r.created, append(r.pods, p)
	r.Put(p.object())
}

func (r *rollout) advance() {
	if len(r.pods) < 2 || (len(r.pods) < 6 && r.oneIn(4)) {
		r.create(&rolloutPod{proxy: r.to, neverReady: r.oneIn(3)})
		return
	}
	i := r.random.IntN(len(r.pods))
	p := r.pods[i]
	switch {
	case p.isTerminating && r.oneIn(2):
		r.pods = slices.Delete(r.pods, i, i+1)
		r.Drop(p.object())
		return
	case r.oneIn(5):
		p.passesProbe = false
	case p.isOld || r.oneIn(8):
		p.isTerminating = true
	default:
		p.passesProbe = !p.neverReady
	}
	r.Put(p.object())
}

func (r *rollout) publish() {
	var endpoints []string
	for _, p := range r.pods {
		state := ""
		if !p.passesProbe {
			state = "!"
		} else if p.isTerminating {
			state = "!~"
		}
		endpoints = append(endpoints, state+p.addr()+"="+p.object().Name)
	}
	r.Put(sliceOf("web", endpoints...))
}

func (r *rollout) where(f func(*rolloutPod) bool) []*rolloutPod {
	return slices.DeleteFunc(slices.Clone(r.pods), func(p *rolloutPod) bool { return !f(p) })
}

func hasProxy(p *rolloutPod) bool   { return p.proxy }
func lacksProxy(p *rolloutPod) bool { return !p.proxy }

func (r *rollout) verify() {
	answer := r.Answer(r.key("dialled/10.96.0.1:80"))
	fail := func(what string) {
		var pods []string
		for _, p := range r.pods {
			pods = append(pods, fmt.Sprintf("%+v", *p))
		}
		r.t.Fatalf("%s: the answer is %q (strict: %t, pinned: %t) for:\n%s", what, summary(answer), r.strict, r.pinned,
			strings.Join(pods, "\n"))
	}
	to := answer.GetDestination()
	plaintext := to.GetKind() == meshv1.Destination_KIND_OUTSIDE || to.GetKind() == meshv1.Destination_KIND_MIXED

	// kube-proxy uses the pods that terminate only if no other is ready.
	serving := r.where(func(p *rolloutPod) bool { return p.passesProbe })
	ready := r.where(func(p *rolloutPod) bool { return p.passesProbe && !p.isTerminating })
	balanced := ready
	if len(ready) == 0 {
		balanced = serving
	}
	handshakes := balanced
	if len(to.GetVia()) > 0 {
		handshakes = r.where(func(p *rolloutPod) bool { return slices.Contains(to.Via, p.addr()+":8080") })
	}
	isMixed := func(pods []*rolloutPod) bool {
		return slices.ContainsFunc(pods, hasProxy) && slices.ContainsFunc(pods, lacksProxy)
	}
	refusesTLS := func(p *rolloutPod) bool { return !p.proxy || !p.passesProbe }
	// A caller whose egress is restricted may have to use mutual TLS with a mixed Service.
	speaksTLS := to.GetKind() == meshv1.Destination_KIND_MESH || (plaintext && slices.ContainsFunc(serving, hasProxy))

	switch {
	case len(serving) > 0 && !plaintext && !speaksTLS:
		fail("a Service with pods that serve is refused")
	case speaksTLS && slices.ContainsFunc(handshakes, refusesTLS) && (!r.pinned || !isMixed(serving)):
		fail("mutual TLS may reach a pod that does not accept it")
	case !plaintext && len(balanced) > 0 && !slices.ContainsFunc(balanced, hasProxy):
		fail("plaintext is forbidden, although no pod that gets connections has a proxy")
	case plaintext && r.from && r.to:
		fail("plaintext is allowed that is forbidden both before and after")
	case plaintext && r.strict && slices.ContainsFunc(balanced, hasProxy):
		fail("plaintext may reach a strict proxy")
	}

	var x checks.Report
	r.examineStrict(&x)
	if named := strings.Contains(fmt.Sprint(x.Findings), "Service web.shop"); named != (r.strict && isMixed(ready)) {
		fail(fmt.Sprint("check found ", x.Findings))
	}
}
