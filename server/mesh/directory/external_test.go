package directory

import (
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func onNodeAddress(p *corev1.Pod) {
	p.Status.HostIP, p.Status.HostIPs = "172.16.0.1", []corev1.HostIP{{IP: "172.16.0.1"}, {IP: "fd00:16::1"}}
}

func TestOnlyUnknownAddressesAreExternal(t *testing.T) {
	w := newWorld(t, podOf("web-0", "10.0.0.1", plain, onNodeAddress), podOf("exporter-0", "172.16.0.2", onHost),
		serviceOf("web", "10.96.0.1"), serviceOf("db", "10.96.0.2", byHand), sliceOf("db", "172.16.0.9"))
	for address, want := range map[string]bool{
		"10.0.0.1": false, "10.96.0.1": false, "172.16.0.1": false, "[fd00:16::1]": false, "172.16.0.2": false,
		"10.0.0.2": true, "172.16.0.9": true, "198.51.100.1": true,
	} {
		if got := w.Answer(w.key("dialled/" + address + ":80")).GetDestination().GetExternal(); got != want {
			t.Errorf("%s is external: %t, want %t", address, got, want)
		}
	}
}

func TestNodeAddressesFollowTheirPods(t *testing.T) {
	const key = "dialled/172.16.0.1:80"
	w := newWorld(t)
	woken := w.watch(key)
	check := func(when string, wantWoken, wantExternal bool) {
		t.Helper()
		wasWoken, external := woken(), w.Answer(w.key(key)).GetDestination().GetExternal()
		if wasWoken != wantWoken || external != wantExternal {
			t.Errorf("%s: woken %t and external %t, want %t and %t", when, wasWoken, external, wantWoken, wantExternal)
		}
	}
	first, second := podOf("web-0", "10.0.0.1", onNodeAddress), podOf("web-1", "10.0.0.2", onNodeAddress)
	w.Put(first)
	check("with the node's first pod", true, false)
	w.Put(second)
	w.Drop(first)
	check("with another pod", false, false)
	w.Drop(second)
	check("without pods", true, true)
}
